// Health, capacity by tier and topology.

import { get } from "../api.js";
import { element, facts, heading, meter, panel, table, toned } from "../dom.js";
import { bytes, number, place } from "../format.js";

/** @type {(space: Space, label?: string) => HTMLElement} */
const usage = ({ usedBytes, capacityBytes }, label = "") =>
  meter(usedBytes, capacityBytes, `${label}${bytes(usedBytes)} of ${bytes(capacityBytes)}`);

/** @type {(server: Server) => HTMLElement} */
function state(server) {
  if (!server.alive) return toned("bad", "down");
  const marks = /** @type {const} */ (["slow", "draining", "cordoned"]).filter((mark) => server[mark]);
  return marks.length > 0 ? toned("warning", marks.join(", ")) : toned("good", "up");
}

/** @type {(device: Device) => HTMLElement} */
function device(device) {
  const label = `${device.name} (${device.tier}): `;
  return element("div", {}, device.failed ? toned("bad", `${label}failed`) : usage(device, label));
}

/** @returns {Promise<HTMLElement[]>} */
export async function overview() {
  const [status, members, nodes] = await Promise.all([get("status"), get("members"), get("nodes")]);
  const findings = status.findings > 0 ? (await get("health")).items : [];
  const worst = findings.some((finding) => finding.severity === "error") ? "bad" : "warning";
  const servers = nodes.items.toSorted((a, b) => place(a.topology).localeCompare(place(b.topology)) || a.id - b.id);
  return [
    heading("Overview"),
    panel(
      "Cluster",
      facts({
        Health: findings.length === 0 ? toned("good", "OK") : toned(worst, `Findings: ${status.findings}`),
        Chunkservers: `${status.serversAlive} of ${status.servers} up`,
        Volumes: number(status.volumes),
        Segments: number(status.segments),
        Degraded: number(status.segmentsDegraded),
        Inactive: number(status.segmentsInactive),
      }),
    ),
    panel(
      "Health",
      table(
        findings,
        {
          Code: (finding) => toned(finding.severity === "error" ? "bad" : "warning", finding.code),
          Subject: (finding) => finding.subject,
          Message: (finding) => finding.message,
        },
        "No problems were found.",
      ),
    ),
    panel(
      "Capacity by tier",
      table(status.tiers, { Tier: (tier) => tier.tier, Used: (tier) => usage(tier) }, "No device is in service."),
    ),
    panel(
      "Topology",
      table(
        servers,
        {
          "Region / zone / rack / host": (server) => place(server.topology),
          Server: (server) => `s${server.id}`,
          State: state,
          Replicas: (server) => number(server.segments),
          Primaries: (server) => number(server.primaries),
          Devices: (server) => element("div", {}, ...server.devices.map(device)),
        },
        "No chunkserver has registered. Start one with `tidewater chunkserver run`.",
      ),
    ),
    panel(
      "Meta nodes",
      table(
        members.items,
        {
          Node: (member) => `m${member.id}`,
          Address: (member) => member.address,
          Role: (member) => (member.leader ? "leader" : member.voter ? "follower" : "learner"),
        },
        "The cluster is not initialised.",
      ),
    ),
  ];
}
