// The browser's login, and its part of the header.

import { Forbidden, post, token } from "../api.js";
import { command } from "../command.js";
import { element } from "../dom.js";
import { route } from "../route.js";
import { answers } from "../store.js";
import { note } from "../widgets.js";
import { closeButton, dialog, notify, showDialog } from "./dialog.js";

const DEFAULT_URL = "http://127.0.0.1:7480/";
const NEEDS_HTTPS =
  "A login would travel in clear to this address. Start the console with --https-cert and --https-key, or use an SSH tunnel.";

/** @type {string | undefined} */
let user;

export const isLoggedIn = () => user !== undefined;

/** Follows expiry, revocation, and logins in other tabs. */
export async function checkLogin() {
  const checked = token.get();
  let current;
  try {
    current = checked ? (await post("login/check")).user : undefined;
  } catch (error) {
    if (!(error instanceof Forbidden)) return;
  }
  // A link may have been opened meanwhile.
  if (checked !== token.get()) return;
  if (checked && current === undefined) {
    token.clear();
    notify("warning", "The login has ended", "The console is read-only until you log in again.");
  }
  if (user === current) return;
  user = current;
  answers.dispatchEvent(new Event("change"));
}

/** If the address is a login link, removes its secret from the history and spends it. */
export async function followLink() {
  const { page, name: secret } = route();
  if (page !== "login") return;
  location.replace("#overview");
  dialog.close();
  try {
    if (!isSecureContext) throw new Error(NEEDS_HTTPS);
    token.set((await post("login/begin", { secret: secret ?? "" })).token);
  } catch (error) {
    notify("bad", "Cannot log in", /** @type {Error} */ (error).message);
  }
  await checkLogin();
}

export async function logOut() {
  const ended = post("login/end");
  token.clear();
  await checkLogin();
  await ended.catch((error) => notify("warning", "Only this browser has forgotten the login", error.message));
}

export function explainLogin() {
  const url = `${location.origin}${location.pathname}`;
  const steps = [
    element("p", {}, "Run this command as an admin, and open the link that it prints."),
    command("console login", [], url === DEFAULT_URL ? {} : { url }),
    note("On a host of the cluster, run it as root."),
  ];
  showDialog(
    "Log in",
    isSecureContext ? steps : element("p", {}, NEEDS_HTTPS),
    element("div", { class: "buttons" }, closeButton("Close")),
  );
}

/** @type {(text: string) => HTMLElement} */
export const loginButton = (text) => element("button", { type: "button", class: "button", "data-login": "in" }, text);

/** @type {() => Content} */
export const account = () => [
  element("span", { class: "note name" }, user ?? "Read-only"),
  isLoggedIn()
    ? element("button", { type: "button", class: "button", "data-login": "out" }, "Log out")
    : loginButton("Log in"),
];
