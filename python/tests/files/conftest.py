"""Volumes and servers for the tests of files."""

import contextlib
import itertools
import os
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

import nexusfs

PROGRAM = Path(sys.executable).with_name("nexus-fuse")
NAMES = itertools.count()


@dataclass
class Server:
    """A server on loopback, with an admin who may edit everything."""

    process: subprocess.Popen
    data: Path
    address: str
    token: str = ""

    def command(self, *words):
        return subprocess.check_output([PROGRAM, *words, "--mount", self.data], text=True).strip()

    def connect(self, **options):
        return nexusfs.connect(self.address, self.token, **options)

    def hang(self):
        self.process.send_signal(signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)

    def resume(self):
        self.process.send_signal(signal.SIGCONT)


@contextlib.contextmanager
def serving(data, *flags):
    command = [PROGRAM, "serve", "--listen", "127.0.0.1:0", "--data", data, "--log", "warn", *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            server = Server(process, data, address=process.stdout.readline().split()[-1])
            server.token = server.command("token", "create", "user:ann")
            server.command("user", "set", "ann", "--level", "admin")
            server.command("grant", "ann", "editor", "/")
            yield server
        finally:
            process.kill()


@pytest.fixture(scope="session", autouse=True)
def no_settings():
    with pytest.MonkeyPatch.context() as patch:
        for name in "NEXUS_SERVER", "NEXUS_TOKEN", "NEXUS_TOKEN_FILE", "NEXUS_TLS_CA":
            patch.delenv(name, raising=False)
        yield


@pytest.fixture(scope="session")
def server(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("server") / "data") as server:
        yield server


@pytest.fixture
def own_server(tmp_path):
    """A server that the test may stop."""
    with serving(tmp_path / "server") as server:
        yield server


@pytest.fixture
def small_server(tmp_path):
    """A server with few sessions, whose leases outlast a test."""
    with serving(tmp_path / "server", "--max-client-connections", "6", "--lease", "5m") as server:
        yield server


@pytest.fixture
def server_with_zone(tmp_path):
    """A server whose directory /zone is shared."""
    with serving(tmp_path / "server", "--zone-listen", "127.0.0.1:0") as server:
        with server.connect() as fs:
            fs.mkdir("zone")
        server.command("share", "/zone")
        yield server


@pytest.fixture(scope="session", params=["embedded", "remote"])
def whole(request, tmp_path_factory):
    """A volume, and then a server's view. The tests share them."""
    if request.param == "embedded":
        fs = nexusfs.open(tmp_path_factory.mktemp("embedded") / "data")
    else:
        fs = request.getfixturevalue("server").connect()
    with fs:
        yield fs


@pytest.fixture
def name(whole):
    """The name of a new directory in `whole`, which no snapshot or branch has."""
    name = f"case{next(NAMES)}"
    whole.mkdir(name)
    return name


@pytest.fixture
def tree(whole, name):
    """An empty tree."""
    with whole.subtree(name) as tree:
        yield tree
