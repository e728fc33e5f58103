"""The package's build backend: puts the native module and the `nexus-fuse` program into one wheel.

maturin builds either a module or a program, and selects the features of their dependencies for that one alone. So one
run of cargo compiles both here, and maturin only packages them: see `prebuilt-cargo`.

Settings, which pip takes as `--config-settings NAME=VALUE`:
    profile: Cargo's profile. The default is `release`.
    program, module: `nexus-fuse` and `libnexusfs.so`, if they are built already.
    compatibility: The platform tag, such as `manylinux_2_34`. The default, `linux`, is for this machine only.
    notices: A directory of licence texts to ship.

The variable NEXUS_PYTHON_DISTRIBUTION gives the distribution another name. The package is imported as `nexusfs` regardless.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

BACKEND = Path(__file__).resolve().parent
PACKAGE = BACKEND.parent
ROOT = PACKAGE.parent
DEFAULT_DISTRIBUTION = "nexusfs"


class UnsupportedOperation(Exception):
    """Tells a build frontend to build a wheel directly."""


class Built(NamedTuple):
    program: Path
    module: Path


def distribution_name() -> str:
    # A workflow passes a variable that is not set as an empty one.
    name = os.environ.get("NEXUS_PYTHON_DISTRIBUTION") or DEFAULT_DISTRIBUTION
    if not re.fullmatch(r"[A-Za-z0-9]+([._-]+[A-Za-z0-9]+)*", name):
        sys.exit(f"nexusfs: NEXUS_PYTHON_DISTRIBUTION is {name!r}: use letters and digits, joined by '-', '_' or '.'")
    return name


def find_cargo() -> str:
    cargo = shutil.which(os.environ.get("CARGO", "cargo"))
    if cargo is None:
        sys.exit("nexusfs: cargo is not in the path: install Rust (https://rustup.rs), or install a wheel")
    return cargo


def compile_both(profile: str) -> Built:
    command = [find_cargo(), "build", "--locked", "--profile", profile, "-p", "nexus-fuse", "-p", "nexus-python"]
    output = subprocess.check_output([*command, "--message-format", "json-render-diagnostics"], cwd=ROOT)
    messages = map(json.loads, output.splitlines())
    files = {Path(name).name: Path(name) for message in messages for name in message.get("filenames", ())}
    return Built(program=files["nexus-fuse"], module=files["libnexusfs.so"])


def stage(built: Built, distribution: str, notices: str | None, directory: Path) -> None:
    """Lays out a project for maturin, so that nothing is written to the checkout."""
    shutil.copytree(PACKAGE / "nexusfs", directory / "nexusfs", ignore=shutil.ignore_patterns("__pycache__", "*.so"))
    project = (PACKAGE / "pyproject.toml").read_text()
    project = project.replace(f'name = "{DEFAULT_DISTRIBUTION}"', f'name = "{distribution}"')
    (directory / "pyproject.toml").write_text(project)
    (directory / "native").symlink_to(PACKAGE / "native")
    documents = directory / "wheel-data/data/share/doc" / distribution
    documents.mkdir(parents=True)
    shutil.copy(ROOT / "LICENSE", documents)
    if notices is not None:
        shutil.copytree(notices, documents, dirs_exist_ok=True)
    scripts = directory / "wheel-data/scripts"
    scripts.mkdir()
    strip = os.environ.get("STRIP", "strip")
    subprocess.check_call([strip, "-o", scripts / "nexus-fuse", built.program])
    subprocess.check_call([strip, "-o", directory / "libnexusfs.so", built.module])


def build_wheel(
    wheel_directory: str, config_settings: Mapping[str, str] | None = None, metadata_directory: str | None = None
) -> str:
    settings = config_settings or {}
    distribution = distribution_name()
    profile = settings.get("profile", "release")
    if ("program" in settings) != ("module" in settings):
        sys.exit("nexusfs: give both of the settings program and module, or neither")
    built = (
        Built(Path(settings["program"]), Path(settings["module"])) if "program" in settings else compile_both(profile)
    )

    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        stage(built, distribution, settings.get("notices"), directory)
        command = ["maturin", "build", "--locked", "--out", "wheels", "--target-dir", "target"]
        command += ["--interpreter", sys.executable, "--compatibility", settings.get("compatibility", "linux")]
        if profile == "dev":
            command += ["--compression-method", "stored"]
        variables = {
            "CARGO": str(BACKEND / "prebuilt-cargo"),
            "NEXUS_REAL_CARGO": find_cargo(),
            "NEXUS_PREBUILT_MODULE": str(directory / "libnexusfs.so"),
        }
        subprocess.check_call(command, cwd=directory, env={**os.environ, **variables})
        (wheel,) = (directory / "wheels").iterdir()
        shutil.move(wheel, Path(wheel_directory, wheel.name))
    return wheel.name


def build_sdist(sdist_directory: str, config_settings: Mapping[str, str] | None = None) -> str:
    raise UnsupportedOperation("nexusfs needs the whole repository: build a wheel, or install from a git URL")
