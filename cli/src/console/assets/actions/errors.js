// Words the error of a command for a form, which has fields where the command has flags.

/** Matches a quoted name or a whole command, which stay as they are, or a flag, or the placeholder of an operand. */
const ARGUMENT =
  /"(?:[^"\\]|\\.)*"|`tidewater [^`]*`|['`]?(?<![\w-])--([a-z][a-z\d-]*)(?: <[^>]+>)?['`]?|'<([A-Z_]+)>'/g;
const SCHEDULE_FLAGS = ["every", "at"];

/** Returns `undefined` for a clause about a flag that the form lacks. @type {(action: Action, clause: string) => string | undefined} */
function withLabels({ fields }, clause) {
  let isForeign = false;
  const worded = clause.replace(ARGUMENT, (text, flag, operand) => {
    if (!flag && !operand) return text;
    const name = SCHEDULE_FLAGS.includes(flag) ? "schedule" : (flag ?? operand.toLowerCase());
    const field = fields.find((one) => one.name === name);
    isForeign ||= Boolean(flag) && !field;
    return `“${field?.label ?? name}”`;
  });
  return isForeign ? undefined : worded;
}

/**
 * Separates a command's notes from its error, which is the last line of its standard error, in JSON.
 * @type {(action: Action, stderr: string) => { notes: string, error?: string, needsConfirmation?: boolean }}
 */
export function readErrors(action, stderr) {
  const lines = stderr.trimEnd().split("\n");
  let failure;
  try {
    failure = JSON.parse(lines[lines.length - 1]).error;
  } catch {
    // The command has succeeded, is still running or was killed.
  }
  if (!failure) return { notes: stderr };
  const needsConfirmation = failure.reason === "not-confirmed";
  // The later paragraphs of a usage error describe the command line.
  const message = failure.message.split("\n\n")[0].replace(/^not confirmed: /, "");
  const [first, ...rest] = [message, !needsConfirmation && failure.hint].filter(Boolean).join("; ").split("; ");
  const clauses = [withLabels(action, first) ?? first, ...rest.map((clause) => withLabels(action, clause))];
  return { notes: lines.slice(0, -1).join("\n"), error: clauses.filter(Boolean).join("; "), needsConfirmation };
}
