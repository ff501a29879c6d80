"""Runs rustdoc on the libraries of a workspace, and resolves the references between their JSON documents."""

import json
import os
import subprocess
import tempfile
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = dict[str, Any]


def document(source: Path, name: str, *options: str, env: dict[str, str] | None = None) -> Json:
    """Describes one crate, including its hidden items, which must stay compatible too."""
    # JSON output is unstable. Cargo must not see this variable, or it would rebuild the dependencies.
    env = {**os.environ, **(env or {}), "RUSTC_BOOTSTRAP": "1"}
    command = ["rustdoc", str(source), f"--crate-name={name}", "--crate-type=lib", "--cap-lints=allow", *options]
    command += ["-Zunstable-options", "--output-format=json", "--document-hidden-items"]
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run([*command, "--out-dir", directory], env=env, check=True)
        crate: Json = json.loads(Path(directory, f"{name}.json").read_bytes())
    return crate


def cargo(*arguments: str) -> list[Json]:
    return [json.loads(line) for line in subprocess.check_output(["cargo", *arguments]).splitlines()]


def document_workspace() -> list[Json]:
    """Describes each library of the workspace in the current directory.

    `cargo doc` would type-check the workspace again, so rustdoc reads the metadata that clippy wrote for `make lint`.
    """
    # The examples add the features of the development dependencies, as `--all-targets` does.
    targets = ("--workspace", "--lib", "--examples", "--locked")
    messages = cargo("clippy", *targets, "--quiet", "--message-format=json-render-diagnostics", "--", "-D", "warnings")
    generated = {each["package_id"]: each["out_dir"] for each in messages if each["reason"] == "build-script-executed"}
    artifacts = {each["package_id"]: each for each in messages if is_library(each)}
    host = subprocess.check_output(["rustc", "--print=host-tuple"], text=True).strip()
    (metadata,) = cargo("metadata", "--locked", "--format-version=1", f"--filter-platform={host}")
    dependencies = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}

    def document_package(package: Json) -> Json:
        artifact = artifacts[package["id"]]
        target = artifact["target"]
        options = [f"--edition={target['edition']}", f"-Ldependency={Path(artifact['filenames'][0]).parent}"]
        options += [f'--cfg=feature="{feature}"' for feature in artifact["features"]]
        for dependency in dependencies[package["id"]]:
            if any(each["kind"] is None for each in dependency["dep_kinds"]):
                options.append(f"--extern={dependency['name']}={artifacts[dependency['pkg']]['filenames'][0]}")
        env = {
            "CARGO_MANIFEST_DIR": str(Path(package["manifest_path"]).parent),
            "CARGO_PKG_NAME": package["name"],
            "CARGO_PKG_VERSION": package["version"],
            "OUT_DIR": generated.get(package["id"], ""),
        }
        return document(Path(target["src_path"]), target["name"], *options, env=env)

    members = [package for package in metadata["packages"] if package["id"] in metadata["workspace_members"]]
    libraries = [package for package in members if any("lib" in target["kind"] for target in package["targets"])]
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        return list(pool.map(document_package, libraries))


def is_library(message: Json) -> bool:
    """Whether Cargo reports a library that the product links. Only those of build scripts and macros have an rlib."""
    if message["reason"] != "compiler-artifact" or not {"lib", "rlib", "proc-macro"} & set(message["target"]["kind"]):
        return False
    return not any(name.endswith(".rlib") for name in message["filenames"])


@dataclass
class Item:
    """An item, and the crate in which its ids are valid."""

    crate: Json
    json: Json

    @property
    def name(self) -> str:
        return str(self.json["name"])

    @property
    def kind(self) -> str:
        return str(next(iter(self.json["inner"])))

    @property
    def inner(self) -> Any:
        return self.json["inner"][self.kind]

    def children(self, ids: Iterable[int | None]) -> list["Item"]:
        """A private field of a tuple has no id."""
        return [Item(self.crate, self.crate["index"][str(each)]) for each in ids if each is not None]


class Workspace:
    """The documents of several crates."""

    def __init__(self, crates: list[Json]) -> None:
        self.roots = [Item(crate, crate["index"][str(crate["root"])]) for crate in crates]
        self.definitions = {
            (summary["kind"], *summary["path"]): Item(crate, crate["index"][key])
            for crate in crates
            for key, summary in crate["paths"].items()
            if summary["crate_id"] == 0 and key in crate["index"]
        }

    def resolve(self, crate: Json, item_id: int) -> Item | None:
        """Returns the definition of an item that `crate` mentions, or `None` if it is outside the workspace."""
        item = crate["index"].get(str(item_id))
        if item and item["crate_id"] == 0:
            return Item(crate, item)
        summary = crate["paths"].get(str(item_id))
        return self.definitions.get((summary["kind"], *summary["path"])) if summary else None
