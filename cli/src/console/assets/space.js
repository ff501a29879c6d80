// Used space and its forecast. Every page takes its figures from here, so that the pages agree.

import { bytes, duration, MISSING } from "./format.js";
import { figureColumn, localList, textColumn } from "./list.js";
import { read } from "./store.js";
import { loaded, meter, pressure, serverLink, toned } from "./widgets.js";

/** The fastest comes first. */
const TIERS = ["nvme", "ssd", "hdd"];

/** @typedef {Space & { name: string, label: Content, forecast: SpaceForecast | undefined }} SpaceRow */

/** @type {(spaces: Space[]) => Space} */
const sum = (spaces) => ({
  usedBytes: spaces.reduce((total, space) => total + space.usedBytes, 0),
  capacityBytes: spaces.reduce((total, space) => total + space.capacityBytes, 0),
});

/** @type {(server: Server) => Device[]} */
const working = ({ devices }) => devices.filter(({ failed }) => !failed);

/** @type {(server: Server) => Space} */
export const spaceOf = (server) => sum(working(server));

/** The data of a draining server must fit on the others. @type {(servers: Server[]) => Space} */
export const pooledSpace = (servers) =>
  sum(servers.map((server) => ({ ...spaceOf(server), ...(server.draining && { capacityBytes: 0 }) })));

/** @type {(space: Space) => number} */
const share = ({ usedBytes, capacityBytes }) => usedBytes / (capacityBytes || 1);

/** @type {<T>(of: (row: T) => Space) => Column<T>} */
export const spaceColumn = (of) => ({
  title: "Space used",
  sort: "space",
  key: (row) => share(of(row)),
  cell: (row) =>
    meter(share(of(row)), `${bytes(of(row).usedBytes)} of ${bytes(of(row).capacityBytes)}`, pressure(share(of(row)))),
});

/** @type {(row: SpaceRow) => Content} */
function fullIn({ name, forecast }) {
  if (!forecast) return MISSING;
  const { timeToFullMs, growthBytesPerDay } = forecast;
  if (growthBytesPerDay == null) return toned("muted", "unknown, still learning");
  if (timeToFullMs == null) return toned("muted", growthBytesPerDay > 0 ? "too far off to forecast" : "not growing");
  const text = timeToFullMs === 0 ? "full now" : duration(timeToFullMs);
  const groups = read("summary").value?.groups.filter(({ code }) => /_(FILLING|FULL)$/.test(code));
  const isReported = groups?.some(({ findings }) =>
    findings.some(({ subject }) => subject === "cluster" || subject.split(" ").includes(name)),
  );
  return isReported ? toned("warning", text) : text;
}

/** @type {(scope: string, title: string, rows: Omit<SpaceRow, "forecast">[]) => Content} */
function spaceList(scope, title, rows) {
  const forecasts = read("space").value?.items.filter((forecast) => forecast.scope === scope);
  /** @type {SpaceRow[]} */
  const all = rows.map((row) => ({ ...row, forecast: forecasts?.find(({ name }) => name === row.name) }));
  return localList(all, {
    id: `${scope}-space`,
    order: "full",
    limit: 10,
    brief: rows.length <= 10,
    empty: "No device is in service.",
    columns: [
      textColumn(
        title,
        (row) => row.name,
        (row) => row.label,
      ),
      spaceColumn((row) => row),
      figureColumn(
        "Growth",
        (row) => row.forecast?.growthBytesPerDay,
        (growth) => (growth == null ? MISSING : `${bytes(growth)}/day`),
      ),
      { title: "Full in", sort: "full", style: "wraps", key: (row) => row.forecast?.timeToFullMs, cell: fullIn },
    ],
  });
}

/** @type {(servers: Server[]) => string[]} */
const tiersOf = (servers) => TIERS.filter((tier) => servers.flatMap(working).some((device) => device.tier === tier));

/** As in the leader's forecast, a server counts toward the tier of its fastest device. */
export const tierSpace = () =>
  loaded(read("nodes"), ({ items }) => {
    const rows = TIERS.flatMap((name) => {
      const servers = items.filter((server) => tiersOf([server])[0] === name);
      return servers.length > 0 ? [{ name, label: tiersOf(servers).join(" + "), ...pooledSpace(servers) }] : [];
    });
    return spaceList("tier", "Tier", rows);
  });

export const serverSpace = () =>
  loaded(read("nodes"), ({ items }) => {
    const rows = items.map((server) => ({ name: `s${server.id}`, label: serverLink(server.id), ...spaceOf(server) }));
    return spaceList("server", "Server", rows);
  });
