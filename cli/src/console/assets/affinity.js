// The Data Affinity Score, its terms, and what it has changed.

import { number } from "./format.js";
import { link } from "./widgets.js";

/** The most decisions that a volume's page links to. */
const DECISIONS_MAX = 10;

/** @type {(affinity: Record<string, number>) => string} */
export function scoreText({ score, ...terms }) {
  const parts = Object.entries(terms).map(([term, value]) => `${term} ${value.toFixed(2)}`);
  return `${number(score)} of 100 (${parts.join(", ")})`;
}

/** @type {(forecast: Forecast) => Record<string, Content>} */
export const scoreFacts = ({ affinity, decisionsChanged, tierEffect }) => ({
  "Affinity score": scoreText(affinity),
  "Decisions that the score changed":
    decisionsChanged.length === 0
      ? "none"
      : decisionsChanged.slice(-DECISIONS_MAX).map((id) => [link(`#${id}`, "decisions", id), " "]),
  "Score and tiers": tierEffect,
});
