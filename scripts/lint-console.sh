#!/usr/bin/env bash
# Lints the console's scripts and styles, and checks the types in their JSDoc comments. Only this check needs Node.js.
set -euo pipefail
cd "$(dirname "$0")/../cli/src/console"

npx --yes --package @biomejs/biome@2.6.11 biome check "$@" .
npx --yes --package typescript@5.9.3 tsc --project jsconfig.json
