// Routes the URL fragment to a page and refreshes that page.

import { Disconnected } from "./api.js";
import { heading, note } from "./dom.js";
import { time } from "./format.js";
import { attachChart } from "./load-chart.js";
import { decisions, migrations } from "./pages/migrations.js";
import { overview } from "./pages/overview.js";
import { programs } from "./pages/programs.js";
import { volumes } from "./pages/volumes.js";

const REFRESH_MS = 2000;

/** @type {Map<string, (name?: string) => Promise<HTMLElement[]>>} */
const PAGES = new Map(Object.entries({ overview, programs, volumes, migrations, decisions }));

const [main, banner, updated] = ["main", "#disconnected", "#updated"].map(
  (selector) => /** @type {HTMLElement} */ (document.querySelector(selector)),
);
let generation = 0;
let timer = 0;

/**
 * Replaces only the panels that changed, so that focus and text selection in the others survive.
 * @param {HTMLElement[]} panels
 */
function show(panels) {
  for (const [index, panel] of panels.entries()) {
    const old = main.children[index];
    if (!old) main.append(panel);
    else if (!old.isEqualNode(panel)) old.replaceWith(panel);
  }
  while (main.children.length > panels.length) main.lastElementChild?.remove();
  attachChart();
}

/** @returns {Promise<HTMLElement[]>} */
async function render() {
  const [page, name] = (location.hash.slice(1) || "overview").split(/\/(.*)/s);
  for (const anchor of document.querySelectorAll("nav a")) {
    anchor.ariaCurrent = anchor.getAttribute("href") === `#${page}` ? "page" : null;
  }
  try {
    const build = PAGES.get(page);
    return build ? await build(name && decodeURIComponent(name)) : [heading("No such page")];
  } catch (error) {
    if (error instanceof Disconnected) throw error;
    return [heading("Cannot show this page"), note(error instanceof Error ? error.message : `${error}`)];
  }
}

async function refresh() {
  clearTimeout(timer);
  const mine = ++generation;
  const result = await render().catch((/** @type {Disconnected} */ error) => error);
  // The user has navigated in the meantime.
  if (mine !== generation) return;
  const lost = result instanceof Disconnected;
  banner.hidden = !lost;
  main.classList.toggle("stale", lost);
  if (lost) {
    banner.textContent = `Disconnected: ${result.message}. Retrying; anything shown below is out of date.`;
  } else {
    show(result);
    updated.textContent = `Updated ${time(Date.now())}`;
  }
  if (!document.hidden) timer = setTimeout(refresh, REFRESH_MS);
}

addEventListener("hashchange", () => {
  main.replaceChildren();
  refresh();
});
document.addEventListener("visibilitychange", refresh);
refresh();
