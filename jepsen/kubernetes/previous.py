"""The chart and the binaries of the last release."""

import os
import subprocess
from pathlib import Path

import release
from cluster import ROOT, scratch_directory, script

COMMIT = "ad77266c"
PREVIOUS_IMAGE = "localhost/tidewater:0.4.0"
PREVIOUS_LEVEL = 5


def released_chart(commit: str) -> Path:
    directory = scratch_directory()
    archive = subprocess.check_output(["git", "-C", ROOT, "archive", f"{commit}:packaging/helm"])
    subprocess.run(["tar", "-xC", directory], input=archive, check=True)
    return directory / "tidewater"


def previous_binaries() -> Path:
    """The directory that KUBERNETES_PREVIOUS_BINARIES names, or else a cached build from git history."""
    if directory := os.environ.get("KUBERNETES_PREVIOUS_BINARIES"):
        return ROOT / directory
    return Path(subprocess.check_output([ROOT / "scripts/build-release.sh", COMMIT, "--csi"], text=True).strip()).parent


def install_previous_chart() -> None:
    """Replaces the release and its cluster."""
    archive = scratch_directory() / "image.tar"
    subprocess.check_output([ROOT / "scripts/image.sh", previous_binaries(), archive, PREVIOUS_IMAGE])
    script("import", archive)
    release.destroy()
    release.install(chart=released_chart(COMMIT))
