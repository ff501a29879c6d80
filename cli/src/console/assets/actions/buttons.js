// The buttons that open the forms of actions. They exist only while an admin is logged in.

import { element } from "../dom.js";
import { read } from "../store.js";
import { isLoggedIn } from "./login.js";

/** @type {(id: string | undefined) => Action | undefined} */
export const findAction = (id) => read("actions").value?.items.find((action) => action.id === id);

/** @type {(action: Action) => boolean} */
export const destroys = ({ fields }) => fields.some(({ kind, required }) => kind === "confirmation" && required);

/**
 * A refresh reuses elements, so the button holds its values as an attribute and not in a listener.
 * @type {(text: string, id: string, preset?: Preset, style?: string) => Content}
 */
export function actionButton(text, id, preset = {}, style = "") {
  if (!isLoggedIn() || !findAction(id)) return undefined;
  const attributes = {
    type: "button",
    class: `button ${style}`,
    "aria-label": [text, ...Object.values(preset.fixed ?? {})].join(" "),
    // A refresh must not turn a focused button into one with another action or target.
    "data-key": `${id} ${JSON.stringify(preset.fixed)}`,
    "data-action": id,
    "data-preset": JSON.stringify(preset),
  };
  return element("button", attributes, text);
}

/** @type {(...content: Content[]) => Content} */
export const buttons = (...content) => isLoggedIn() && element("div", { class: "buttons" }, content);

/** @type {<T>(cell: (row: T) => Content) => Column<T>[]} */
export const actionColumn = (cell) =>
  isLoggedIn() ? [{ title: "Actions", style: "controls", cell: (row) => buttons(cell(row)) }] : [];
