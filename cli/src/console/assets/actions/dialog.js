// The modal dialog and the notices. Both are outside the page, so a refresh leaves them alone.

import { element } from "../dom.js";

const SUCCESS_MS = 8000;

export const dialog = /** @type {HTMLDialogElement} */ (document.querySelector("dialog"));
const notices = /** @type {HTMLElement} */ (document.querySelector("#notices"));

/** @type {(title: string, ...content: Content[]) => void} */
export function showDialog(title, ...content) {
  dialog.replaceChildren(element("div", { class: "stack" }, element("h2", { id: "dialog-title" }, title), content));
  dialog.showModal();
  dialog.scrollTop = 0;
}

/** @type {(text: string) => HTMLElement} */
export function closeButton(text) {
  const button = element("button", { type: "button", class: "button" }, text);
  button.addEventListener("click", () => dialog.close());
  return button;
}

/**
 * Shows a notice until it is dismissed. A plain success disappears by itself.
 * @type {(tone: Tone, title: string, text: string) => void}
 */
export function notify(tone, title, text) {
  const dismiss = element("button", { type: "button", class: "button" }, "Dismiss");
  const notice = element(
    "div",
    { class: `notice ${tone}` },
    element("strong", {}, title),
    dismiss,
    element("pre", {}, text),
  );
  dismiss.addEventListener("click", () => notice.remove());
  if (tone === "good") setTimeout(() => notice.remove(), SUCCESS_MS);
  notices.querySelector(".good")?.remove();
  notices.prepend(notice);
}
