// Routes the URL fragment to a page, and draws that page whenever an answer arrives.

import { dialog } from "./actions/dialog.js";
import { openForm } from "./actions/form.js";
import { account, checkLogin, explainLogin, followLink, logOut } from "./actions/login.js";
import { Disconnected } from "./api.js";
import { copyCommand } from "./command.js";
import { element, patchChildren } from "./dom.js";
import { time } from "./format.js";
import { backups } from "./pages/backups.js";
import { decision, decisions } from "./pages/decisions.js";
import { events } from "./pages/events.js";
import { forecast } from "./pages/forecast.js";
import { approvalBanner, banner, health } from "./pages/health.js";
import { jobs } from "./pages/jobs.js";
import { overview } from "./pages/overview.js";
import { policies } from "./pages/policies.js";
import { program, programs } from "./pages/programs.js";
import { server, servers } from "./pages/servers.js";
import { volume } from "./pages/volume.js";
import { volumes } from "./pages/volumes.js";
import { route, withSettings } from "./route.js";
import { answers, isLoading, isStale, read, refresh, track } from "./store.js";
import { empty, heading } from "./widgets.js";

const REFRESH_MS = 2000;
const SEARCH_DELAY_MS = 200;

/** @type {Map<string, (summary: Summary) => Content>} */
const PAGES = new Map(
  Object.entries({
    overview,
    health,
    volumes,
    policies,
    backups,
    servers,
    programs,
    forecast,
    decisions,
    jobs,
    migrations: jobs,
    events,
  }),
);
/** @type {Map<string, (summary: Summary, name: string) => Content>} */
const DETAILS = new Map(Object.entries({ volumes: volume, servers: server, programs: program, decisions: decision }));

const [main, status, updated, user, skip] = ["main", "#banner", "#updated", "#account", "#skip"].map(
  (selector) => /** @type {HTMLElement} */ (document.querySelector(selector)),
);

/** @type {(summary: Reading<Summary>) => Content} */
function content({ value, error }) {
  if (!value) return empty(error ? "Nothing can be shown until the cluster answers." : "Loading…");
  const { page, name } = route();
  const shown = name ? DETAILS.get(page)?.(value, name) : PAGES.get(page)?.(value);
  return shown ?? [heading("No such page"), empty("Choose a page above.")];
}

function draw() {
  const summary = read("summary");
  const { error, value, receivedMs } = summary;
  if (isStale()) {
    const title =
      error instanceof Disconnected ? "Disconnected" : error ? "Cannot read the cluster" : "Waiting for the cluster";
    const age = value ? ` The data below is from ${time(receivedMs)}.` : "";
    const text = `Health is unknown${error ? `: ${error.message}` : ""}. Retrying.${age}`;
    patchChildren(
      status,
      element(
        "div",
        {},
        element(
          "div",
          { class: "banner lost", role: "alert" },
          element("strong", {}, title),
          element("span", {}, text),
        ),
      ),
    );
  } else {
    patchChildren(status, element("div", {}, value && [banner(value), approvalBanner(value)]));
  }
  updated.textContent = receivedMs ? `Updated ${time(receivedMs)}` : "";
  // Dialogs open between two draws, and need this view at once.
  read("actions");
  patchChildren(user, element("div", {}, account()));
  const { path, page, name } = route();
  patchChildren(main, element("div", {}, element("div", { class: "page", "data-key": path }, content(summary))));
  main.classList.toggle("stale", isStale());
  main.ariaBusy = `${isLoading()}`;
  for (const anchor of document.querySelectorAll("nav a")) {
    anchor.ariaCurrent = anchor.getAttribute("href") === `#${page}` ? "page" : null;
  }
  document.title = `${name ?? main.querySelector("h1")?.textContent ?? "Console"} · Tidewater`;
}

const render = () => track(draw);

function poll() {
  if (document.hidden) return;
  checkLogin();
  refresh();
  render();
}

let frame = 0;
answers.addEventListener("change", () => {
  cancelAnimationFrame(frame);
  frame = requestAnimationFrame(render);
});

let shownPath = route().path;
addEventListener("hashchange", () => {
  followLink();
  render();
  if (shownPath === route().path) return;
  shownPath = route().path;
  // A dialog belongs to the page that opened it.
  dialog.close();
  main.focus({ preventScroll: true });
  scrollTo(0, 0);
});

let typing = 0;
main.addEventListener("input", ({ target }) => {
  if (!(target instanceof HTMLInputElement)) return;
  clearTimeout(typing);
  const { list } = target.dataset;
  const search = () =>
    target.isConnected && location.replace(withSettings({ [`${list}.search`]: target.value, [`${list}.page`]: "" }));
  typing = setTimeout(search, SEARCH_DELAY_MS);
});

addEventListener("click", ({ target }) => {
  if (!(target instanceof HTMLElement)) return;
  if (target.matches(".command button")) copyCommand(target);
  if (target.dataset.action) openForm(target);
  if (target.dataset.login === "in") explainLogin();
  if (target.dataset.login === "out") logOut();
});

addEventListener("keydown", (event) => {
  if (dialog.open) return;
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.target instanceof HTMLInputElement) return;
  const input = main.querySelector("input");
  if (input) event.preventDefault();
  input?.focus();
});

skip.addEventListener("click", () => main.focus());
document.addEventListener("visibilitychange", poll);
setInterval(poll, REFRESH_MS);
followLink();
checkLogin();
render();
