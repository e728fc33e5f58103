"""Gives the tests of sandboxes a home directory and a private daemon of their own, and checks that nothing is left."""

import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path
from unittest import mock

import pytest
from sandbox_support import (
    DAEMON,
    environment,
    make_project,
    processes,
    serving,
    wait_for_exit,
)

import nexusfs

# deepagents needs Python 3.11.
collect_ignore = ["test_adapter_deepagents.py"] if sys.version_info < (3, 11) else []


@pytest.fixture(scope="session")
def home():
    with tempfile.TemporaryDirectory(prefix="nexus-sandbox-") as directory:
        home = Path(directory).resolve()
        yield home
        for pid in processes(home):
            os.kill(pid, signal.SIGTERM)
            wait_for_exit(pid)


@pytest.fixture(scope="module", autouse=True)
def own_environment(home):
    with mock.patch.dict(os.environ, environment(home), clear=True):
        yield
    for pid, command in processes(home).items():
        if not command.startswith(DAEMON):
            wait_for_exit(pid)


@pytest.fixture
def scratch(home):
    """An empty directory of the host, which no sandbox sees."""
    with tempfile.TemporaryDirectory(dir=home) as directory:
        yield Path(directory)


@pytest.fixture
def project(home):
    """The guide's ~/src/app."""
    project = make_project(home / "src/app")
    yield project
    shutil.rmtree(project)


@pytest.fixture(scope="module")
def box(home, own_environment):
    """A sandbox that the tests of a module share."""
    with tempfile.TemporaryDirectory(dir=home) as directory:
        project = make_project(Path(directory, "a project's $name"))
        with nexusfs.Sandbox(project, hide="**/.env", read_only="config.toml", network=False) as box:
            yield box


@pytest.fixture(scope="module")
def server(home, own_environment):
    with tempfile.TemporaryDirectory(dir=home) as directory, serving(Path(directory, "data")) as server:
        yield server


@pytest.fixture
def hub(server):
    with nexusfs.connect(server.address, server.token) as hub:
        yield hub
