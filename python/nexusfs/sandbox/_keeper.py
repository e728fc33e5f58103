"""`Keeper`: the process that stops a sandbox when the program dies.

It is a shell in a session of its own, whose input is a pipe from the program. The kernel closes that pipe however the
program ends. The keeper also starts the sandbox, so there is no moment at which a sandbox exists without one.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from io import FileIO

from nexusfs.errors import from_code
from nexusfs.sandbox._command import Command, Reply
from nexusfs.sandbox._descriptors import exit_notice, private_pipe
from nexusfs.sandbox._waiting import ready

# `run` prints into files in memory, because a pipe whose reader has died would fail it half way. The keeper's own
# output carries the exit status. Signals are caught, not ignored, since the sandbox would inherit the latter.
_SCRIPT = """
trap : HUP INT PIPE TERM
program=$1 name=$2 output=$3
shift 3
"$program" run --json --detach="$name" "$@" </dev/null >>"/proc/self/fd/$output"
echo $?
read -r _ || exec "$program" stop "$name" >/dev/null
"""


class SandboxWarning(UserWarning):
    """A rule of a sandbox will not apply as it seems to be meant."""


class Keeper:
    """Begins to start the sandbox as soon as it is created."""

    def __init__(self, command: Command, name: str, flags: Sequence[str], cwd: str, env: Mapping[str, str]) -> None:
        self.owner = os.getpid()
        self.notes: tuple[str, ...] = ()
        """The warnings of the start."""
        self._stdout = FileIO(os.memfd_create("stdout"), "r+")
        self._stderr = FileIO(os.memfd_create("stderr"), "r+")
        read_end, self._lifeline = private_pipe()
        self._status, status_end = private_pipe()
        output = self._stdout.fileno()
        try:
            self._process = subprocess.Popen(
                ["/bin/sh", "-c", _SCRIPT, "nexusfs-keeper", command.program, name, str(output), *flags],
                stdin=read_end,
                stdout=status_end,
                stderr=self._stderr,
                pass_fds=[output],
                env=command.env | dict(env),
                cwd=cwd,
                start_new_session=True,
            )
        except BaseException:
            self._close_files()
            raise
        finally:
            read_end.close()
            status_end.close()

    async def started(self) -> int | None:
        """Waits for the sandbox, and returns the number of its run, if it has one."""
        while not await ready([self._status.fileno()]):
            pass
        status = self._status.read(16)
        if not status:
            raise from_code("interrupted", "the process that starts the sandbox was killed")
        self._stdout.seek(0)
        self._stderr.seek(0)
        reply = Reply(int(status), self._stdout.readall(), self._stderr.readall()).check()
        self.notes = reply.notes
        if reply.stdout.endswith(b" is running\n"):
            return None
        number = re.search(rb"is run (\d+)$", reply.stdout)
        if not number:
            raise from_code("protocol", f"nexus-fuse did not name the sandbox's run: it printed {reply.stdout!r}")
        return int(number[1])

    async def end(self, must_stop: bool) -> None:
        """Waits for the keeper to exit. With `must_stop`, it stops the sandbox first."""
        if not must_stop:
            # A keeper that somebody has killed needs no notice.
            with suppress(BrokenPipeError):
                self._lifeline.write(b"\n")
        self._close_files()
        if self._process.poll() is None:
            with exit_notice(self._process.pid) as notice:
                while not await ready([notice.fileno()]):
                    pass
            self._process.wait()

    def _close_files(self) -> None:
        for file in (self._lifeline, self._status, self._stdout, self._stderr):
            file.close()
