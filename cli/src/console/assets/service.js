// The commands that set up the backup service. A browser cannot do that, because the service needs root on a host.

import { command } from "./command.js";
import { element } from "./dom.js";
import { read } from "./store.js";

const EXAMPLE = { repo: "/mnt/backups" };
const WHERE = "run this as root on the host that will run the backups";
const FIRST = `Backups need a repository and the backup service. To set up both, ${WHERE}. Replace ${EXAMPLE.repo} with your own directory, or with s3://BUCKET/PREFIX.`;

/** @type {(text: string, step: HTMLElement) => HTMLElement} */
const advice = (text, step) => element("div", { class: "advice" }, element("p", {}, text), step);

/** The options that select a repository. @type {(address: string) => Values} */
export const repositoryOptions = (address) =>
  read("repositories").value?.items.find((repository) => repository.address === address)?.options ?? { repo: address };

/** How to start the backups of a policy, which may have no repository yet. @type {(policy: string, address?: string) => HTMLElement} */
export function serviceAdvice(policy, address) {
  if (!address) return advice(FIRST, command("policy set", [policy], EXAMPLE));
  return advice(
    `Backups to ${address} need the backup service. Unless it is running already, ${WHERE}.`,
    command("policy set", [policy], repositoryOptions(address)),
  );
}

/** How to get the first backup of one volume, or of all. @type {(volume?: string) => Content} */
export function firstBackupAdvice(volume) {
  const [all, covering] = [read("policies").value, read("policies", { name: volume }).value];
  if (!all || !covering) return undefined;
  if (covering.items.length > 0) return serviceAdvice(covering.items[0].name);
  /** @type {Values} */
  const selector = volume ? { volume } : { prefix: "*" };
  return advice(FIRST, command("policy create", [unusedPolicyName()], { ...selector, ...EXAMPLE }));
}

export function unusedPolicyName() {
  const taken = read("policies").value?.items.map(({ name }) => name) ?? [];
  let name = "standard";
  for (let number = 2; taken.includes(name); number++) name = `standard-${number}`;
  return name;
}
