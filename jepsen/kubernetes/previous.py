"""The first released chart. It runs the binaries in KUBERNETES_PREVIOUS_BINARIES, or else the current ones."""

import os
import subprocess
from pathlib import Path

import release
from cluster import NODES, ROOT, ctr, scratch_directory, script

COMMIT = "ace16241"
PREVIOUS_IMAGE = "localhost/tidewater:0.1.0"


def previous_chart() -> Path:
    directory = scratch_directory()
    archive = subprocess.check_output(["git", "-C", ROOT, "archive", f"{COMMIT}:packaging/helm"])
    subprocess.run(["tar", "-xC", directory], input=archive, check=True)
    return directory / "tidewater"


def install_previous_chart() -> None:
    """Replaces the release and its cluster."""
    directory = scratch_directory()
    if binaries := os.environ.get("KUBERNETES_PREVIOUS_BINARIES"):
        subprocess.check_output([ROOT / "scripts/image.sh", ROOT / binaries, directory / "image.tar", PREVIOUS_IMAGE])
        script("import", directory / "image.tar")
    else:
        image = release.ready_pod("node")["spec"]["containers"][0]["image"]
        for node in NODES:
            ctr(node, "images", "tag", "--force", image, PREVIOUS_IMAGE)
    release.destroy()
    release.install(chart=previous_chart())
