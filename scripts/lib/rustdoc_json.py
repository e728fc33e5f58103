"""Runs rustdoc on the product's libraries, against the dependencies that cargo has built already.

`cargo doc` cannot use a build, and takes minutes to check every dependency again.
"""

import hashlib
import json
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

Json = dict[str, Any]

# Lets a stable toolchain accept -Z. Cargo must not get it, because some build scripts run again when it changes.
UNSTABLE = {**os.environ, "RUSTC_BOOTSTRAP": "1"}
# A run of rustdoc takes up to 1.2 GiB of memory.
MAX_JOBS = 4


def metadata_file(artifact: Json) -> Path:
    """The file from which the compiler reads the items of a library or a procedural macro."""
    files = {path.suffix: path for path in map(Path, artifact["filenames"])}
    return files.get(".rmeta") or files.get(".rlib") or files[".so"]


class Build:
    """The libraries in the JSON messages of one `cargo build`. All keys are package ids."""

    def __init__(self, messages: Iterable[str]) -> None:
        self.libraries: dict[str, list[Json]] = defaultdict(list)
        self.out_dirs: dict[str, str] = {}
        for message in map(json.loads, messages):
            if message["reason"] == "build-script-executed":
                self.out_dirs[message["package_id"]] = message["out_dir"]
            elif message["reason"] == "compiler-artifact":
                is_library = {"lib", "rlib", "proc-macro"} & set(message["target"]["kind"])
                if is_library and not message["profile"]["test"]:
                    self.libraries[message["package_id"]].append(message)
        metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--locked", "--format-version", "1"]))
        self.cache = Path(metadata["target_directory"], "public-api")
        self.packages = {package["id"]: package for package in metadata["packages"]}
        self.dependencies = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}
        self.product: list[str] = []
        for member in metadata["workspace_members"]:
            manifest = Path(self.packages[member]["manifest_path"]).relative_to(metadata["workspace_root"])
            if member in self.libraries and manifest.parts[0] not in {"integration", "python", "scripts"}:
                self.product.append(member)

    def externs(self, package_id: str, library: Path) -> list[str]:
        """The `--extern` flags of a library."""
        # A crate that build scripts also use is built twice. The library records which of the two it was compiled with.
        loaded = subprocess.check_output(["rustc", "-Z", "ls=root", library], env=UNSTABLE, text=True).split()
        flags = []
        for dependency in self.dependencies[package_id]:
            for file in map(metadata_file, self.libraries.get(dependency["pkg"], [])):
                if file.stem.removeprefix("lib") in loaded:
                    flags.append(f"--extern={dependency['name']}={file}")
        return flags

    def run_rustdoc(self, package_id: str) -> Json:
        """Rustdoc's JSON for a package's library, with its hidden items."""
        package = self.packages[package_id]
        (artifact,) = self.libraries[package_id]
        if unused := set(package["features"]) - {"default", *artifact["features"]}:
            sys.exit(f"cannot list all items of {package['name']}: no crate or test enables {', '.join(sorted(unused))}")
        target = artifact["target"]
        library = metadata_file(artifact)
        command = ["rustdoc", target["src_path"], "--crate-type=lib", f"--crate-name={target['name']}"]
        command += [f"--edition={target['edition']}", "--cap-lints=allow"]
        # Cargo gives each library a directory of its own.
        directories = {metadata_file(built).parent for builds in self.libraries.values() for built in builds}
        command += [f"-Ldependency={directory}" for directory in sorted(directories)]
        command += ["-Zunstable-options", "--document-hidden-items", "--output-format=json", "--output=-"]
        command += [f'--cfg=feature="{feature}"' for feature in artifact["features"]]
        command += self.externs(package_id, library)
        variables = {
            "CARGO_MANIFEST_DIR": str(Path(package["manifest_path"]).parent),
            "CARGO_PKG_NAME": package["name"],
            "CARGO_PKG_VERSION": package["version"],
            "OUT_DIR": self.out_dirs.get(package_id, ""),
        }
        result = subprocess.run(command, env=UNSTABLE | variables, stdout=subprocess.PIPE, check=False)
        if result.returncode != 0:
            sys.exit(f"rustdoc failed on {package['name']}")
        document: Json = json.loads(result.stdout)
        return document

    def document(self, package_id: str) -> Json:
        """Rustdoc's JSON for a package's library. It is cached until the library or this script changes."""
        library = metadata_file(self.libraries[package_id][0])
        key = hashlib.sha256(library.read_bytes() + Path(__file__).read_bytes()).hexdigest()
        file = self.cache / f"{self.packages[package_id]['name']}.json"
        document: Json = {}
        with suppress(FileNotFoundError, json.JSONDecodeError):
            document = json.loads(file.read_text())
        if document.get("cache_key") != key:
            document = self.run_rustdoc(package_id) | {"cache_key": key}
            self.cache.mkdir(parents=True, exist_ok=True)
            file.write_text(json.dumps(document))
        return document

    def document_product(self) -> list[Json]:
        """Rustdoc's JSON for each library of the product."""
        with ThreadPoolExecutor(min(MAX_JOBS, len(os.sched_getaffinity(0)))) as pool:
            return list(pool.map(self.document, self.product))
