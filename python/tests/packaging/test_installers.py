"""The other ways to install: pipx, `uv tool`, and pip from a git URL."""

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


@pytest.fixture
def scratch(tmp_path):
    """Removed at once, because every installation is large."""
    yield tmp_path
    shutil.rmtree(tmp_path)


def check_command(path):
    assert subprocess.check_output([path, "--version"], text=True).split() == ["nexus-fuse", nexusfs.__version__]


@pytest.mark.parametrize(
    "installer", [["pipx", "install", "--backend", "uv"], ["uv", "tool", "install"]], ids=["pipx", "uv"]
)
def test_a_tool_installer_exposes_the_command(scratch, installer):
    homes = {"PIPX_HOME": "pipx", "PIPX_BIN_DIR": "bin", "UV_TOOL_DIR": "uv", "UV_TOOL_BIN_DIR": "bin", "HOME": "home"}
    environment = {**os.environ, **{name: str(scratch / directory) for name, directory in homes.items()}}
    command = [sys.executable, "-m", *installer, "--python", sys.executable, os.environ["NEXUS_TEST_WHEEL"]]
    subprocess.run(command, env=environment, check=True)
    check_command(scratch / "bin/nexus-fuse")


def test_pip_compiles_from_a_git_url(scratch):
    repository = scratch / "repository"
    shutil.copytree(ROOT, repository, symlinks=True, ignore=shutil.ignore_patterns("target", ".git"))
    git = ["git", "-C", repository, "-c", "user.name=Test", "-c", "user.email=test@example.invalid"]
    for words in ["init", "--quiet"], ["add", "."], ["commit", "--quiet", "--no-gpg-sign", "--message", "Test"]:
        subprocess.run([*git, *words], check=True)

    options = ["--no-build-isolation", "--config-settings=profile=dev", "--target", scratch / "site"]
    url = f"git+file://{repository}#subdirectory=python"
    subprocess.run([*PIP, "install", *options, url], check=True)
    check_command(scratch / "site/bin/nexus-fuse")
    program = "import nexusfs; fs = nexusfs.open('../data'); fs.write_text('a', 'works'); print(fs.read_text('a'))"
    assert subprocess.check_output([sys.executable, "-Sc", program], cwd=scratch / "site", text=True) == "works\n"
