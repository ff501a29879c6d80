"""Runs the commands of the Kubernetes guides, and compares their output with what the guides show."""

import re
import shlex
import unittest
from collections.abc import Iterable

import release
from cluster import DEADLINE_SECONDS, ROOT, on, scratch_directory, state

GUIDE = "".join(page.read_text() for page in sorted(ROOT.glob("docs/guides/kubernetes*.md")))


def transcript(title: str) -> list[list[str]]:
    """The commands of a section, each with the lines of its output."""
    (section,) = (part for part in GUIDE.split("\n## ") if part.startswith(f"{title}\n"))
    blocks = re.findall(r"^```console\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
    return [entry.splitlines() for block in blocks for entry in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]]


def shape(line: str) -> list[str]:
    """The words of a line that are the same in every run."""
    return [word for word in line.split() if not re.search(r"\d", word)]


class GuideCase(unittest.TestCase):
    def setUp(self) -> None:
        super().setUp()
        self.directory = scratch_directory()
        (self.directory / "packaging").symlink_to(ROOT / "packaging")
        for text, name in re.findall(r"^```(?:yaml|bash)\n(# (\S+)\n.*?)^```", GUIDE, re.MULTILINE | re.DOTALL):
            (self.directory / name).write_text(text.replace("image: busybox", "image: localhost/busybox:test"))

    def shell(self, command: str) -> str:
        script = f'cd "$0"; PATH={state()}/bin:$PATH; . ./functions.sh; {command}'
        return on("control", "timeout", 2 * DEADLINE_SECONDS, "sh", "-ec", script, self.directory)

    def run_section(self, title: str, replacements: Iterable[tuple[str, str]] = ()) -> None:
        commands = transcript(title)
        self.assertTrue(commands, title)
        for text, *shown in commands:
            command = text
            if command.startswith("helm install"):
                command += f" --values {shlex.quote(str(release.VALUES))}"
            for old, new in replacements:
                command = command.replace(old, new)
            printed = self.shell(command)
            # The source for the guide's output.
            with (state() / "guide.log").open("a") as log:
                log.write(f"$ {command}\n{printed}")
            real = [shape(line) for line in printed.splitlines()]
            for line in shown:
                if line != "...":
                    self.assertIn(shape(line), real, f"{command}\n{printed}")
