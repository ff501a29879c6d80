// Draws the fields of an action, and reads their values.

import { element } from "../dom.js";
import { facts } from "../widgets.js";

/** @type {(field: Field, value: string, choices: string[] | undefined) => HTMLElement} */
function control({ name, kind, required, hint }, value, choices) {
  const common = {
    name,
    id: `field-${name}`,
    required: required && "",
    "aria-describedby": hint !== "" && `hint-${name}`,
  };
  const text = { ...common, autocomplete: "off", autocapitalize: "off", spellcheck: "false" };
  if (choices) {
    // The current value is always offered, so that an incomplete list cannot clear it.
    const offered = new Set(required ? choices : ["", value, ...choices]);
    const options = [...offered].map((one) =>
      element("option", { value: one, selected: one === value && "" }, one || "none"),
    );
    return element("select", common, options);
  }
  if (kind === "switch") return element("input", { ...common, type: "checkbox", checked: value !== "" && "" });
  if (kind === "lines") return element("textarea", { ...text, rows: "2" }, value);
  return element("input", { ...text, type: "text", value });
}

/** @type {(subject: string) => string} */
export const confirmationLabel = (subject) => `Type “${subject}” to confirm`;

/** @type {(action: Action, preset: Preset) => Content} */
export function drawFields({ fields }, { fixed = {}, current, suggested, choices }) {
  const open = fields.filter(({ name }) => !(name in fixed));
  /** @type {(field: Field) => HTMLElement} */
  const draw = (field) => {
    const { name, kind, label, hint, required } = field;
    const text = kind === "confirmation" ? confirmationLabel(fixed[fields[0].name]) : label;
    // Options without a hint are short values, such as counts, which fit side by side.
    const width = kind === "option" && !hint ? "short" : "";
    return element(
      "div",
      { class: `field ${kind} ${width}`, hidden: kind === "confirmation" && !required && "" },
      element("label", { for: `field-${name}`, class: "name" }, text),
      control(field, suggested?.[name] ?? current?.[name] ?? "", choices?.[name]),
      hint && element("small", { id: `hint-${name}`, class: "note" }, hint),
      kind === "repository" && element("div", { class: "service" }),
    );
  };
  /** @type {Field[][]} */
  const sections = [];
  for (const field of open) {
    if (sections.at(-1)?.[0].section === field.section) sections.at(-1)?.push(field);
    else sections.push([field]);
  }
  const given = fields.filter(({ name }) => name in fixed).map(({ name, label }) => [label, fixed[name]]);
  return [
    given.length > 0 && facts(Object.fromEntries(given)),
    sections.map((members) => {
      const grid = element("div", { class: "fields" }, members.map(draw));
      const isUsed = members.some(({ name }) => current?.[name]);
      const title = members[0].section;
      return title ? element("details", { open: isUsed && "" }, element("summary", {}, title), grid) : grid;
    }),
  ];
}

/**
 * Trims each line, unless the form was opened with it: an existing name may really end with a space.
 * @type {(text: string, initial: string) => string}
 */
function trimLines(text, initial) {
  const given = initial.split("\n");
  const lines = text.split(/\r?\n/).map((line) => (given.includes(line) ? line : line.trim()));
  return lines.filter(Boolean).join("\n");
}

/**
 * Omits the unchanged options, so that the command is short.
 * @type {(action: Action, preset: Preset, form: HTMLFormElement) => Values}
 */
export function readFields({ fields }, { fixed = {}, current, suggested }, form) {
  const entered = new FormData(form);
  const values = { ...fixed };
  for (const { name, kind, required } of fields.filter(({ name }) => !(name in fixed))) {
    const text = `${entered.get(name) ?? ""}`;
    const value = kind === "confirmation" ? text : trimLines(text, suggested?.[name] ?? current?.[name] ?? "");
    if (required || value !== (current?.[name] ?? "")) values[name] = value;
  }
  return values;
}
