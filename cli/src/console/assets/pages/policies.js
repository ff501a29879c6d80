// Protection policies: all of them, and those of one volume.

import { actionButton, actionColumn, buttons } from "../actions/buttons.js";
import { actions, command } from "../command.js";
import { time } from "../format.js";
import { figureColumn, localList, textColumn } from "../list.js";
import { serviceAdvice, unusedPolicyName } from "../service.js";
import { read } from "../store.js";
import { heading, joined, loaded, panel, toned, volumeLink } from "../widgets.js";

const PERIODS = ["last", "hourly", "daily", "weekly", "monthly"];
const SELECTORS_SHOWN = 5;

const repositoryChoices = () => ({ repo: read("repositories").value?.items.map(({ address }) => address) ?? [] });

const policyNames = () => read("policies").value?.items.map(({ name }) => name) ?? [];

/** Suggests a complete policy, so that one click accepts it. @type {(text: string, volume: string, style: string) => Content} */
function createButton(text, volume, style) {
  const suggested = {
    policy: unusedPolicyName(),
    volume,
    schedule: "1h",
    "time-zone": Intl.DateTimeFormat().resolvedOptions().timeZone,
  };
  return actionButton(text, "policy-create", { suggested, choices: repositoryChoices() }, style);
}

/** @type {(form: Values, prefix: string) => string} */
const retention = (form, prefix) =>
  PERIODS.filter((period) => form[`${prefix}-${period}`])
    .map((period) => `${form[`${prefix}-${period}`]} ${period === "last" ? "newest" : period}`)
    .join(", ");

/** @type {(policy: Policy) => string} */
const schedule = ({ form }) =>
  form.schedule.includes(":") ? `at ${form.schedule} ${form["time-zone"] || "UTC"}` : `every ${form.schedule}`;

/** @type {(policy: Policy) => string} */
const backups = ({ form }) =>
  form.repo ? `${retention(form, "backup-keep") || retention(form, "keep")} in ${form.repo}` : "none";

/** @type {(policy: Policy) => Content} */
function selectors({ form, missingVolumes }) {
  const lines = (/** @type {string} */ text) => text.split("\n").filter(Boolean);
  const all = [
    ...lines(form.prefix),
    ...lines(form.group).map((prefix) => `${prefix} as a group`),
    ...lines(form.volume).map((name) =>
      missingVolumes.includes(name) ? toned("warning", `${name} (missing)`) : volumeLink(name),
    ),
  ];
  const omitted = all.length - SELECTORS_SHOWN;
  return [joined(all.slice(0, SELECTORS_SHOWN)), omitted > 0 && ` and ${omitted} more`, form.together && ", together"];
}

/** @type {(policy: Policy) => Content} */
const policyButtons = ({ name, form, revision }) => [
  actionButton("Edit", "policy-set", {
    fixed: { policy: name },
    ids: { revision: `${revision}` },
    current: form,
    choices: repositoryChoices(),
  }),
  actionButton("Delete", "policy-delete", { fixed: { policy: name } }, "danger"),
];

/** @type {(policies: Policy[], empty: Content) => Content} */
const policyList = (policies, empty) =>
  localList(policies, {
    id: "policies",
    order: "policy",
    empty,
    columns: [
      textColumn("Policy", (policy) => policy.name),
      {
        ...textColumn("Covers", ({ form }) => `${form.prefix} ${form.group} ${form.volume}`, selectors),
        style: "prose",
      },
      figureColumn("Volumes", (policy) => policy.volumes),
      { ...textColumn("Schedule", schedule), style: "wraps" },
      { ...textColumn("Snapshots", ({ form }) => retention(form, "keep")), style: "wraps" },
      { ...textColumn("Backups", backups), style: "prose" },
      { title: "Next", sort: "next", key: (policy) => policy.nextMs, cell: (policy) => time(policy.nextMs) },
      ...actionColumn(policyButtons),
    ],
  });

/** @type {(volume: string) => HTMLElement} */
export function protection(volume) {
  const covering = read("policies", { name: volume });
  const own = covering.value?.items.map(({ name }) => name) ?? [];
  const others = policyNames().filter((name) => !own.includes(name));
  return panel(
    "Protection",
    buttons(
      createButton("Protect with a new policy", volume, own.length === 0 ? "primary" : ""),
      others.length > 0 &&
        actionButton("Add to a policy", "policy-add", { fixed: { volume }, choices: { policy: others } }),
    ),
    loaded(covering, ({ items }) => policyList(items, "No policy takes snapshots or backups of this volume.")),
  );
}

/** One service serves all the policies of a repository. @type {(policies: Policy[]) => Content} */
function services(policies) {
  const byRepository = new Map(policies.filter(({ form }) => form.repo).map(({ name, form }) => [form.repo, name]));
  return [...byRepository].map(([address, policy]) => serviceAdvice(policy, address));
}

/** @type {() => Content} */
export const policies = () => [
  heading("Policies", buttons(createButton("Create policy", "", "primary"))),
  panel(
    "All policies",
    undefined,
    loaded(read("policies"), ({ items }) => [
      policyList(items, "There are no policies. A policy takes snapshots and backups of its volumes on a schedule."),
      services(items),
    ]),
  ),
  actions({
    "Create a policy": command("policy create", ["NAME"], { volume: "VOLUME" }),
    "Show its newest copies": command("policy show", ["NAME"]),
  }),
];
