#!/usr/bin/env bash
# Assembles the Python package from the extension module that was built together with a binary. Tests and benchmarks
# add DIRECTORY to PYTHONPATH, because building a wheel would compile the client again.
#
#   scripts/python-package.sh BINARY DIRECTORY
set -euo pipefail

module=$(realpath --canonicalize-existing "$(dirname "${1:?binary}")/deps/libtidewater_python.so")
directory=${2:?directory}
mkdir -p "$directory"
cp -r "$(dirname "$0")/../client/python/tidewater" "$directory/"
ln -sf "$module" "$directory/tidewater/_native.abi3.so"
