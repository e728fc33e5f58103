"""The other ways to install: pipx, `uv tool`, a wheel of another name, and cargo and pip from a git URL."""

import importlib.metadata
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import nexusfs

ROOT = Path(__file__).parents[3]
# pip belongs to the Python that the virtual environment was made from.
PIP = [Path(sys.base_prefix, "bin/python3"), "-m", "pip"]
USE_PACKAGE = """
import pathlib, sys
sys.path.insert(0, sys.argv[1])
import nexusfs
from nexusfs.sandbox._command import find_program

fs = nexusfs.open("./data")
fs.write_text("a", "works")
print(fs.read_text("a"), nexusfs.__version__, pathlib.Path(find_program()).relative_to(sys.argv[1]))
"""


@pytest.fixture
def scratch(tmp_path):
    """Removed at once, because every installation is large."""
    yield tmp_path
    shutil.rmtree(tmp_path)


def check_command(path):
    assert subprocess.check_output([path, "--version"], text=True).split() == ["nexus-fuse", nexusfs.__version__]
    subprocess.run([ROOT / "integration/suites/cli/installed.sh", path], check=True)


def check_package(site):
    """Uses what `pip install --target` has installed, with no other installation in sight."""
    output = subprocess.check_output([sys.executable, "-ISc", USE_PACKAGE, site], cwd=site.parent, text=True)
    assert output.split() == ["works", nexusfs.__version__, "bin/nexus-fuse"]
    check_command(site / "bin/nexus-fuse")


@pytest.mark.parametrize(
    "installer", [["pipx", "install", "--backend", "uv"], ["uv", "tool", "install"]], ids=["pipx", "uv"]
)
def test_a_tool_installer_exposes_the_command(scratch, installer):
    homes = {"PIPX_HOME": "pipx", "PIPX_BIN_DIR": "bin", "UV_TOOL_DIR": "uv", "UV_TOOL_BIN_DIR": "bin", "HOME": "home"}
    environment = {**os.environ, **{name: str(scratch / directory) for name, directory in homes.items()}}
    command = [sys.executable, "-m", *installer, "--python", sys.executable, os.environ["NEXUS_TEST_WHEEL"]]
    subprocess.run(command, env=environment, check=True)
    check_command(scratch / "bin/nexus-fuse")


def test_the_name_of_the_distribution_is_a_setting_of_the_build(scratch, monkeypatch):
    program = Path(sys.executable).with_name("nexus-fuse")
    build = [ROOT / "scripts/packaging/wheels", scratch, program, nexusfs._native.__file__, "profile=dev"]
    monkeypatch.setenv("NEXUS_PYTHON_DISTRIBUTION", '../a"b')
    refused = subprocess.run(build, capture_output=True, text=True, check=False)
    assert refused.returncode != 0 and "NEXUS_PYTHON_DISTRIBUTION is" in refused.stderr

    monkeypatch.setenv("NEXUS_PYTHON_DISTRIBUTION", "other-name")
    subprocess.run(build, check=True)
    monkeypatch.delenv("NEXUS_PYTHON_DISTRIBUTION")
    site = scratch / "site"
    subprocess.run([*PIP, "install", "--no-index", "--find-links", scratch, "--target", site, "other-name"], check=True)
    (renamed,) = importlib.metadata.distributions(path=[str(site)])
    usual = importlib.metadata.distribution("nexusfs")
    assert renamed.name == "other-name"
    assert renamed.requires == usual.requires
    assert renamed.read_text("entry_points.txt") == usual.read_text("entry_points.txt")
    check_package(site)


def commit_checkout(repository):
    """Returns the URL of a new repository with the checkout's files, including those that are not committed."""
    shutil.copytree(ROOT, repository, symlinks=True, ignore=shutil.ignore_patterns("target", ".git"))
    git = ["git", "-C", repository, "-c", "user.name=Test", "-c", "user.email=test@example.invalid", "-c", "gc.auto=0"]
    for words in ["init", "--quiet"], ["add", "."], ["commit", "--quiet", "--no-gpg-sign", "--message", "Test"]:
        subprocess.run([*git, *words], check=True)
    return repository.as_uri()


def shared_build(directory):
    """Returns the variables with which cargo and then pip share one unoptimised build, which stays in `directory`."""
    # Cargo keeps its clones in its home.
    home = directory / "cargo"
    home.mkdir()
    for entry in Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo")).iterdir():
        if entry.name != "git" and not entry.name.startswith(".global-cache"):
            (home / entry.name).symlink_to(entry)
    # Cargo would compile the workspace again if the files of pip's clone were newer than the build.
    hook = directory / "template/hooks/post-checkout"
    hook.parent.mkdir(parents=True)
    hook.write_text("#!/bin/sh\ngit ls-files -z | xargs -0 touch --no-dereference --date 2020-01-01\n")
    hook.chmod(0o755)
    # A test runner has set the variables of .cargo/config.toml, which `cargo install --git` does not read.
    dropped = ("PYO3_NO_PYTHON", "RUSTC_WORKSPACE_WRAPPER")
    return {name: value for name, value in os.environ.items() if name not in dropped} | {
        "CARGO_HOME": str(home),
        "CARGO_TARGET_DIR": str(directory / "target"),
        "CARGO_INCREMENTAL": "0",
        "CARGO_PROFILE_DEV_OPT_LEVEL": "0",
        "CARGO_PROFILE_DEV_DEBUG": "0",
        "GIT_TEMPLATE_DIR": str(directory / "template"),
    }


def test_cargo_and_pip_compile_from_a_git_url(scratch):
    build = scratch / "build"
    url = commit_checkout(build / "repository")
    environment = shared_build(build)
    cargo = ["cargo", "install", "--locked", "--git", url, "nexus-fuse", "--debug", "--root", scratch / "prefix"]
    subprocess.run(cargo, cwd=scratch, env=environment, check=True)
    options = ["--verbose", "--no-cache-dir", "--no-build-isolation", "--config-settings=profile=dev"]
    pip = [*PIP, "install", *options, "--target", scratch / "site", f"git+{url}#subdirectory=python"]
    subprocess.run(pip, cwd=scratch, env=environment, check=True)

    # Neither installation may need its source or its build.
    shutil.rmtree(build)
    assert os.listdir(scratch / "prefix/bin") == ["nexus-fuse"]
    check_command(scratch / "prefix/bin/nexus-fuse")
    check_package(scratch / "site")
