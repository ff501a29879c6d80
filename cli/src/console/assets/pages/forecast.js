// What will happen: the heat map of servers by time, the planned moves, and the time until space runs out.

import { actions, command } from "../command.js";
import { element } from "../dom.js";
import { clock, duration, percent, servers, time } from "../format.js";
import { figureColumn, localList, textColumn } from "../list.js";
import { address } from "../route.js";
import { serverSpace, tierSpace } from "../space.js";
import { read } from "../store.js";
import {
  badge,
  empty,
  facts,
  heading,
  loaded,
  note,
  panel,
  serverLink,
  toned,
  volumeLink,
  withCode,
} from "../widgets.js";
import { hasStarted, stateBadge } from "./decisions.js";

/** The utilisations at which the next colour starts. */
const LEVELS = [0.05, 0.2, 0.4, 0.6, 0.8];
const COLUMNS_PER_LABEL = 4;

/**
 * @typedef {object} Move
 * @property {string} name
 * @property {string} href
 * @property {string} volume
 * @property {number[]} sources
 * @property {number[]} targets
 * @property {number} timeMs When a planned move is needed, or when any other began.
 * @property {number} [peakMs] The start of the overload that the move is for.
 * @property {boolean} isPlanned The move has not taken effect yet.
 * @property {Content} state
 * @property {Content} command
 */

/** @type {(nowMs: number) => Move[]} */
function moves(nowMs) {
  const running = new Set(
    read("migrations")
      .value?.items.filter(({ endedMs }) => endedMs == null)
      .map(({ decision }) => decision),
  );
  const decided = (read("decisions").value?.items ?? []).flatMap((one) => {
    const isPlanned = one.state === "pending" || running.has(one.id) || (one.state === "shadow" && one.peakMs > nowMs);
    if (!isPlanned && (!hasStarted(one.state) || /^(roll|cancel)/.test(one.migrationState ?? ""))) return [];
    const verb = one.state === "pending" ? "decision approve" : one.canUndo ? "decision veto" : "explain decision";
    const timeMs = isPlanned ? Math.max(one.peakMs, nowMs) : one.createdMs;
    const shown = isPlanned ? { state: stateBadge(one), command: command(verb, [one.id]) } : { state: "", command: "" };
    return [{ ...one, ...shown, name: `Decision ${one.id}`, href: address("decisions", one.id), timeMs, isPlanned }];
  });
  const others = (read("migrations").value?.items ?? [])
    .filter(({ decision, endedMs, state }) => decision == null && (endedMs == null || state === "done"))
    .map((one) => ({
      ...one,
      name: `Migration ${one.id}`,
      href: "#jobs",
      targets: one.destinations,
      timeMs: one.endedMs == null ? nowMs : one.startedMs,
      isPlanned: one.endedMs == null,
      state: badge("active", one.state),
      command: command("migration rollback", [one.id]),
    }));
  return [...decided, ...others];
}

/** @type {(utilisation: number | null) => string} */
const shade = (utilisation) =>
  utilisation == null ? "cell" : `cell heat-${LEVELS.filter((level) => utilisation >= level).length}`;

/** @type {(values: (number | null)[]) => number | null} */
const peak = (values) =>
  values.some((value) => value != null) ? Math.max(...values.map((value) => value ?? 0)) : null;

/** @type {(outlook: Outlook, all: Move[]) => Content} */
function heatMap({ timeMs, columnMs, stepMs, servers: rows, historyError }, all) {
  if (rows.length === 0) return empty("No chunkserver has joined the cluster.");
  const [present, count] = [Math.floor(timeMs / columnMs), rows[0].measured.length];
  /** @type {(isForecast: boolean, index: number) => number} */
  const columnAt = (isForecast, index) => present + index - (isForecast ? 0 : count - 1);
  /** @type {(column: number) => string} */
  const label = (column) => clock(column * columnMs).slice(0, columnMs < 60_000 ? 8 : 5);
  /** @type {Map<string, Move[]>} */
  const placed = new Map();
  for (const move of all) {
    const column = Math.min(Math.floor(move.timeMs / columnMs), move.isPlanned ? present + count - 1 : present);
    for (const server of new Set([...move.sources, ...move.targets])) {
      const key = `${server} ${move.isPlanned} ${column}`;
      placed.set(key, [...(placed.get(key) ?? []), move]);
    }
  }
  /** @type {(server: number, isForecast: boolean, value: number | null, column: number) => HTMLElement} */
  const cell = (server, isForecast, value, column) => {
    const here = placed.get(`${server} ${isForecast} ${column}`) ?? [];
    const text = value == null ? `no ${isForecast ? "forecast" : "measurement"}` : percent(value);
    const listed = here
      .slice(0, 5)
      .map((move) => `${move.name}: ${move.volume}, ${servers(move.sources)} → ${servers(move.targets)}`);
    const title = [`s${server} from ${label(column)}: ${text}`, ...listed].join("\n");
    if (here.length === 0) return element("span", { class: shade(value), title });
    const [gives, takes] = [
      here.some((move) => move.sources.includes(server)),
      here.some((move) => move.targets.includes(server)),
    ];
    const mark = element(
      "span",
      { class: isForecast ? "mark planned" : "mark" },
      gives && takes ? "±" : gives ? "−" : "+",
    );
    return element("a", { class: shade(value), title, "aria-label": title, href: here[0].href }, mark);
  };
  /** @type {(isForecast: boolean) => Column<ServerHeat>} */
  const half = (isForecast) => {
    const ticks = Array.from({ length: count }, (_, index) => {
      const column = columnAt(isForecast, index);
      const isLabelled = column % COLUMNS_PER_LABEL === 0 && index <= count - 3;
      return element("span", { class: isLabelled && "tick" }, isLabelled && label(column));
    });
    const span = duration(count * columnMs);
    return {
      title: [
        isForecast ? `Now → forecast for the next ${span}` : `Measured in the last ${span}`,
        element("div", { class: "hours" }, ticks),
      ],
      style: isForecast ? "half coming" : "half",
      cell: (row) =>
        element(
          "div",
          { class: "hours" },
          (isForecast ? row.forecast : row.measured).map((value, index) =>
            cell(row.server, isForecast, value, columnAt(isForecast, index)),
          ),
        ),
    };
  };
  const list = localList(rows, {
    id: "servers",
    order: "server",
    brief: rows.length <= 12,
    empty: "",
    columns: [
      textColumn(
        "Server",
        (row) => `s${row.server}`,
        (row) => serverLink(row.server),
      ),
      half(false),
      half(true),
      figureColumn(
        "Peak",
        (row) => peak(row.forecast),
        (value) => ((value ?? 0) >= 0.8 ? toned("bad", percent(value)) : percent(value)),
      ),
    ],
  });
  /** @type {(swatch: HTMLElement, text: string) => HTMLElement} */
  const key = (swatch, text) => element("span", {}, swatch, text);
  const keys = [
    [0, ...LEVELS].map((level, index) =>
      key(element("span", { class: shade(level) }), index === 0 ? "under 5 %" : `${percent(level)}+`),
    ),
    key(element("span", { class: shade(null) }), "unknown"),
    key(element("span", { class: "mark" }, "−"), "gave up load"),
    key(element("span", { class: "mark" }, "+"), "took load"),
    key(element("span", { class: "mark planned" }, "±"), "planned or running"),
  ];
  return [
    element("div", { class: "heat-map" }, list),
    element("div", { class: "scale" }, keys),
    note(
      `A cell covers ${duration(columnMs)}, and shows the utilisation in its busiest ${duration(stepMs)}; 100 % is saturation. The forecast counts client requests only, and assumes that running moves finish and nothing else moves.`,
    ),
    historyError && note(`Measurements are unavailable: ${historyError}`),
  ];
}

/** @type {(planned: Move[]) => Content} */
const moveList = (planned) =>
  localList(planned, {
    id: "moves",
    order: "peak",
    limit: 10,
    empty: "No move is planned or running.",
    columns: [
      textColumn(
        "Move",
        (move) => move.name,
        (move) => element("a", { href: move.href }, move.name),
      ),
      textColumn(
        "Volume",
        (move) => move.volume,
        (move) => volumeLink(move.volume),
      ),
      textColumn("Servers", (move) => `${servers(move.sources)} → ${servers(move.targets)}`),
      { title: "Peak expected", sort: "peak", key: (move) => move.peakMs, cell: (move) => time(move.peakMs) },
      { title: "State", cell: (move) => move.state },
      { title: "Command", cell: (move) => move.command },
    ],
  });

/** @type {(planner: Planner) => Content} */
const plannerState = ({ mode, reactOnly, intervalMs, volumesTracked, volumesWithRhythm, waitingFor }) => [
  facts(
    {
      Mode: badge(
        mode === "auto" ? "good" : mode === "approve" ? "active" : "muted",
        reactOnly ? `${mode}, reacting only` : mode,
      ),
      Interval: duration(intervalMs),
      "Volumes with a rhythm": `${volumesWithRhythm} of ${volumesTracked} with load`,
    },
    "inline",
  ),
  waitingFor.map((text) => note("Waiting for ", withCode(text), ".")),
];

/** @type {(summary: Summary) => Content} */
export function forecast({ timeMs }) {
  const all = moves(timeMs);
  return [
    heading("Forecast"),
    panel(
      "Server load",
      undefined,
      loaded(read("outlook"), (outlook) => heatMap(outlook, all)),
    ),
    panel(
      "Planned moves",
      undefined,
      loaded(read("decisions"), () => moveList(all.filter((move) => move.isPlanned))),
    ),
    element(
      "div",
      { class: "columns" },
      panel(
        "Time until each tier is full",
        undefined,
        tierSpace(),
        note(
          "A server counts toward the tier of its fastest device, and a draining one adds no capacity. The trend needs 30 hours of history.",
        ),
      ),
      panel("Time until each server is full", undefined, serverSpace()),
    ),
    panel("Planner", undefined, loaded(read("planner"), plannerState)),
    actions({
      "Show the planner's state": command("predict status"),
      "Review each move first": command("predict set", [], { mode: "approve" }),
      "Let the planner act": command("predict set", [], { mode: "auto" }),
    }),
  ];
}
