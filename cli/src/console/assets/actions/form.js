// The form of any action: it shows the command, runs it and reports the result.

import { Disconnected, post, queryString } from "../api.js";
import { commandText } from "../command.js";
import { element } from "../dom.js";
import { address } from "../route.js";
import { serviceAdvice } from "../service.js";
import { refresh } from "../store.js";
import { destroys, findAction } from "./buttons.js";
import { closeButton, dialog, notify, showDialog } from "./dialog.js";
import { readErrors } from "./errors.js";
import { confirmationLabel, drawFields, readFields } from "./fields.js";

const PREVIEW_DELAY_MS = 100;
const UNKNOWN = "The action may still take effect; see Jobs and Events before you repeat it.";
const UNIDENTIFIED = "The cluster did not answer when this form was opened. Nothing was changed; open it again.";

/** @type {(action: Action, values: Values, ids: Values | null, report: (text: string) => void) => Promise<Outcome>} */
async function execute(action, values, ids, report) {
  let command = "";
  if (!ids) return { succeeded: false, command, stdout: "", notes: "", error: UNIDENTIFIED };
  try {
    const started = await post(`start/${action.id}?${queryString(ids)}`, values);
    command = started.command;
    for (;;) {
      const { succeeded, stdout, stderr } = await post(`await/${started.run}`);
      const printed = readErrors(action, stderr);
      if (succeeded !== null) return { succeeded, command, stdout, ...printed };
      report(printed.notes);
    }
  } catch (error) {
    const isUnknown = command !== "" || error instanceof Disconnected;
    const text = `${/** @type {Error} */ (error).message}\n${isUnknown ? UNKNOWN : ""}`;
    return { succeeded: false, command, stdout: "", notes: "", error: text };
  }
}

class ActionForm {
  #action;
  #preset;
  /** The objects that the form was opened for, whose names may pass to others. @type {Promise<Values | null>} */
  #ids;
  #command = commandText("");
  #result = element("pre", { role: "alert" });
  #close = closeButton("Close");
  #submit;
  #form;
  #previewTimer = 0;
  #isRunning = false;

  /** @param {Action} action @param {Preset} preset */
  constructor(action, preset) {
    this.#action = action;
    this.#preset = preset;
    // A form that opens during an outage has only the names, which are not enough to destroy anything.
    const identified = post(`identify/${action.id}`, preset.fixed).catch(() => (destroys(action) ? null : {}));
    this.#ids = identified.then((ids) => ids && { ...ids, ...preset.ids });
    const style = `button primary ${destroys(action) ? "danger" : ""}`;
    this.#submit = element("button", { type: "submit", class: style }, action.title);
    const content = [
      drawFields(action, preset),
      element("div", {}, element("div", { class: "note" }, "Equivalent command"), this.#command),
      this.#result,
      element("div", { class: "buttons" }, this.#close, this.#submit),
    ];
    this.#form = /** @type {HTMLFormElement} */ (element("form", { class: "stack" }, content));
    this.#form.addEventListener("input", ({ target }) => {
      // The question was about other values.
      if (target instanceof Element && !target.closest(".confirmation")) this.#ask(undefined);
      this.#preview();
    });
    this.#form.addEventListener("submit", (event) => {
      event.preventDefault();
      if (!this.#isRunning) this.#run();
    });
  }

  show() {
    showDialog(this.#action.title, element("p", { class: "muted" }, this.#action.note), this.#form);
    if (document.activeElement instanceof HTMLInputElement) document.activeElement.select();
    this.#preview();
  }

  #preview() {
    const values = readFields(this.#action, this.#preset, this.#form);
    this.#form.querySelector(".confirmation input")?.toggleAttribute("disabled", Boolean(values["dry-run"]));
    this.#submit.textContent = values["dry-run"] ? "Start dry run" : this.#action.title;
    if (values.policy) {
      const advice = serviceAdvice(values.policy, values.repo ?? this.#preset.current?.repo);
      this.#form.querySelector(".service")?.replaceChildren(advice);
    }
    clearTimeout(this.#previewTimer);
    const timer = setTimeout(async () => {
      await this.#ids;
      const { command } = await post(`preview/${this.#action.id}`, values).catch(() => ({ command: "" }));
      // An answer for earlier values may arrive late.
      if (timer === this.#previewTimer) this.#command.firstElementChild?.replaceChildren(command);
    }, PREVIEW_DELAY_MS);
    this.#previewTimer = timer;
  }

  /** Shows the field that confirms a change of `subject`, or hides it again. @param {string | undefined} subject */
  #ask(subject) {
    const input = this.#form.querySelector(".confirmation input:not([required])");
    if (!(input instanceof HTMLInputElement) || !input.parentElement) return;
    if (!subject && !input.parentElement.hidden) this.#report("", "");
    input.parentElement.hidden = !subject;
    input.value = "";
    this.#submit.classList.toggle("danger", Boolean(subject));
    if (!subject) return;
    input.labels?.[0].replaceChildren(confirmationLabel(subject));
    input.focus();
  }

  /** @type {(tone: string, text: string) => void} */
  #report(tone, text) {
    if (this.#result.textContent === text.trim()) return;
    this.#result.className = tone;
    this.#result.textContent = text.trim();
    this.#submit.scrollIntoView({ block: "nearest" });
  }

  /** The button keeps the focus, which a disabled one would lose. @param {boolean} isRunning */
  #setRunning(isRunning) {
    this.#isRunning = isRunning;
    this.#submit.ariaDisabled = `${isRunning}`;
    this.#close.textContent = isRunning ? "Continue in background" : "Close";
  }

  async #run() {
    const values = readFields(this.#action, this.#preset, this.#form);
    const progress = (/** @type {string} */ text) => this.#report("muted", `Running…\n${text}`);
    this.#setRunning(true);
    progress("");
    const outcome = await execute(this.#action, values, await this.#ids, progress);
    const { succeeded, command, stdout, notes, error, needsConfirmation } = outcome;
    const messages = [notes, error].filter(Boolean).join("\n");
    this.#setRunning(false);
    refresh();

    const isShown = dialog.open && this.#form.isConnected;
    if (isShown && needsConfirmation) {
      this.#ask(values[this.#action.fields[0].name]);
      return this.#report("warning", messages);
    }
    if (isShown && (!succeeded || values["dry-run"])) {
      return this.#report(succeeded ? "" : "bad", `${stdout}${messages}` || "The command was killed.");
    }
    if (isShown) {
      dialog.close();
      const { page, field } = this.#preset.next ?? {};
      // The name of a group is a pattern.
      if (page) location.hash = field && !values.group ? address(page, values[field]) : page;
    }
    const tone = !succeeded ? "bad" : /^warning:/m.test(notes) ? "warning" : "good";
    notify(tone, `${succeeded ? "Done" : "Failed"}: ${this.#action.title}`, `${command}\n${messages}`.trim());
  }
}

/** Opens the form of an action's button. @param {HTMLElement} button */
export function openForm({ dataset }) {
  const action = findAction(dataset.action);
  if (action) new ActionForm(action, JSON.parse(dataset.preset ?? "{}")).show();
}
