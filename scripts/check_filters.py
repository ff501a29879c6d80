#!/usr/bin/env python3
"""Fails if a `test(...)` filter in the given files selects no test. Standard input is the output of `nextest list`.

Nextest accepts such a filter, so a renamed test would silently leave its suite, or lose its time limit.
"""

import re
import sys
from pathlib import Path

FILTER = re.compile(r"\btest\((?:/(?P<regex>[^/]+)/|(?P<text>[^)]+))\)")


def alternatives(regex: str) -> list[str]:
    """Expands `^(a|b)::` to `^a::` and `^b::`, because each of them must select a test."""
    group = re.search(r"\(([^()]*)\)", regex)
    if not group:
        return regex.split("|")
    choices = (regex[: group.start()] + choice + regex[group.end() :] for choice in group[1].split("|"))
    return [expanded for choice in choices for expanded in alternatives(choice)]


def patterns(text: str) -> list[str]:
    found = []
    for match in FILTER.finditer(text):
        found += alternatives(match["regex"]) if match["regex"] else [re.escape(match["text"])]
    return found


def main() -> None:
    tests = "\n".join(line.split()[-1] for line in sys.stdin if line.strip())
    errors = [
        f"error: {file}: the filter `{pattern}` selects no test"
        for file in sys.argv[1:]
        for pattern in patterns(Path(file).read_text())
        if not re.search(pattern, tests, re.MULTILINE)
    ]
    if errors:
        sys.exit("\n".join(errors))


if __name__ == "__main__":
    main()
