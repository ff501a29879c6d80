#!/usr/bin/env python3
"""Checks that the workspace in the current directory still has the Rust API of the last release."""

import argparse
import lzma
import sys
import tomllib
from pathlib import Path

import facts
from rustdoc import Workspace, document_workspace

RELEASED = Path(__file__).with_name("released.txt.xz")
COMPATIBLE = Path(__file__).with_name("compatible.toml")


def read_released() -> set[facts.Fact]:
    lines = lzma.decompress(RELEASED.read_bytes()).decode().splitlines()
    return {(path, statement) for path, statement in (line.split(" ", 1) for line in lines)}


def record(current: set[facts.Fact]) -> None:
    text = "".join(f"{path} {statement}\n" for path, statement in sorted(current))
    RELEASED.write_bytes(lzma.compress(text.encode()))


def check(current: set[facts.Fact]) -> None:
    released = read_released()
    changes = tomllib.loads(COMPATIBLE.read_text()).get("change", [])
    replacements = {(change["path"], change["was"]): (change["path"], change["now"]) for change in changes}
    lost = [fact for fact in facts.lost(released, current) if replacements.get(fact) not in current]
    added = sorted(current - released)
    for path, statement in lost:
        print(f"{path}\n  was: {statement}")
        for new_path, new_statement in added:
            if new_path == path:
                print(f"  now: {new_statement}")
    if lost:
        sys.exit(f"error: the released Rust API has changed; restore it, or list a compatible change in {COMPATIBLE}")
    print(f"All {len({path for path, _ in released})} paths of the released Rust API are compatible.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--record", action="store_true", help="store this API as that of the last release")
    action = record if parser.parse_args().record else check
    action(facts.of_workspace(Workspace(document_workspace())))


if __name__ == "__main__":
    main()
