# shellcheck shell=bash
# Sourced by the long checks, which run only when their sources have changed. A pass records a digest of those sources.
# Until that record is committed, CI repeats the check.

# exit_if_passed DESCRIPTION RECORD SOURCE...
exit_if_passed() {
  description=$1
  record=$2
  digest=$(find "${@:3}" -regex '.*\.\(rs\|proto\|sh\|py\|toml\|lock\)' -exec sha256sum {} + | LC_ALL=C sort | sha256sum | cut -d ' ' -f 1)
  if grep -qsx "$digest" "$record"; then
    echo "Skipping $description: ${*:3} have not changed since the last pass."
    exit
  fi
}

record_pass() {
  echo "$digest" >"$record"
  echo "Passed. Commit $record, so that CI skips $description."
}
