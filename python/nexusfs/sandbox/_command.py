"""`Command`: finds and calls `nexus-fuse`."""

from __future__ import annotations

import json
import os
import shutil
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nexusfs.errors import NexusError, from_code
from nexusfs.sandbox._child import Child

_NAME = "nexus-fuse"


def find_program() -> str:
    """Returns the command that was installed with this package, or else the one on PATH."""
    packages = Path(__file__).absolute().parents[2]
    # `pip install --target` puts scripts among the packages. Every other scheme has PREFIX/lib/pythonX.Y/*-packages.
    beside = [packages / "bin"]
    if packages.parent.name.startswith("python"):
        beside.append(packages.parents[2] / "bin")
    for directory in (*beside, None):
        if found := shutil.which(_NAME, path=directory):
            return os.path.abspath(found)
    raise from_code("not_found", f"{_NAME} is neither installed with nexusfs nor on PATH", "install nexusfs again")


@dataclass(frozen=True)
class Reply:
    """What a call of the command has printed."""

    status: int
    stdout: bytes
    stderr: bytes

    @property
    def notes(self) -> tuple[str, ...]:
        """The lines of standard error."""
        lines = self.stderr.decode(errors="replace").splitlines()
        return tuple(line.removeprefix(f"{_NAME}: ").removeprefix("warning: ") for line in lines if line)

    def error(self) -> NexusError:
        """The failure that `--json` has printed on the last line, or else the one on standard error."""
        try:
            error = json.loads(self.stdout.splitlines()[-1])["error"]
        except (IndexError, KeyError, TypeError, ValueError):
            return from_code("command_failed", "\n".join(self.notes) or f"{_NAME} exited with status {self.status}")
        return from_code(error["code"], error["message"], error["hint"])

    def check(self) -> Reply:
        """Raises the error of a call that has failed."""
        if self.status != 0:
            raise self.error()
        return self

    def json(self) -> Any:
        """The result of a call with `--json`."""
        return json.loads(self.check().stdout)


class Command:
    """The environment is copied once, since it decides where the command looks for a sandbox."""

    def __init__(self) -> None:
        self.program = find_program()
        # A sandbox is always local, also in a program that reads files from a server.
        self.env = {name: value for name, value in os.environ.items() if name != "NEXUS_SERVER"}

    def start(self, *arguments: str, cwd: str = "/", combine_output: bool = False) -> Child:
        """Starts the command, with its input open."""
        return Child([self.program, *arguments], self.env, cwd, combine_output)

    async def call(self, *arguments: str, cwd: str = "/") -> Reply:
        """Runs the command to its end. Cancellation kills it."""
        output = {"stdout": bytearray(), "stderr": bytearray()}
        with closing(self.start(*arguments, cwd=cwd)) as child:
            child.end_input()
            while child.status is None:
                for stream, data in await child.read():
                    output[stream] += data
            return Reply(child.status, bytes(output["stdout"]), bytes(output["stderr"]))
