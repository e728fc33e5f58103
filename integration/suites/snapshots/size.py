"""Checks that the daemon's CPU time is linear in the changed files, and that a merge shows progress and obeys Ctrl-C.

Arguments: the program, a directory outside the volume, the daemon's pid, and the smaller number of files. It runs in the
volume's root.
"""

import fcntl
import os
import pty
import signal
import struct
import subprocess
import sys
import termios
from pathlib import Path

PROGRAM = sys.argv[1]
OUTSIDE = Path(sys.argv[2])
DAEMON = int(sys.argv[3])
FEW = int(sys.argv[4])
MANY = 8 * FEW
# Linear cost gives a factor of 8, and quadratic cost one of 64.
MAX_FACTOR = 20
# A shorter time is mostly rounding to clock ticks.
MIN_SECONDS = 0.1


def nexus(*words: str) -> str:
    return subprocess.run([PROGRAM, *words], check=True, stdout=subprocess.PIPE, text=True).stdout


def cpu_seconds() -> float:
    fields = Path(f"/proc/{DAEMON}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def interrupt_merge(name: str) -> None:
    """Presses Ctrl-C as soon as the terminal shows the daemon's progress."""
    terminal, other_end = pty.openpty()
    fcntl.ioctl(other_end, termios.TIOCSWINSZ, struct.pack("4H", 24, 120, 0, 0))
    merge = subprocess.Popen([PROGRAM, "merge", name], stderr=other_end, env={**os.environ, "TERM": "xterm"})
    os.close(other_end)
    shown = b""
    while b"merging: " not in shown:
        shown += os.read(terminal, 4096)
    # However slowly the command exits, the daemon does not get further meanwhile.
    os.kill(DAEMON, signal.SIGSTOP)
    try:
        merge.send_signal(signal.SIGINT)
        assert merge.wait() == -signal.SIGINT
    finally:
        os.kill(DAEMON, signal.SIGCONT)
    os.close(terminal)
    # This waits for the merge, which uses the same directory.
    restored = nexus("snapshot", "restore", f"{name}-empty")
    assert restored.startswith("nothing to restore"), f"the merge went on after {shown[-200:]!r}: {restored}"


def measure(files: int) -> dict[str, float]:
    name = f"files-{files}"
    os.mkdir(name)
    nexus("snapshot", "create", name, f"{name}-empty")
    nexus("branch", "create", name, name, "--at", str(OUTSIDE / name))
    for number in range(files):
        folder = OUTSIDE / name / str(number // 200)
        if number % 200 == 0:
            folder.mkdir()
        (folder / str(number)).write_bytes(os.urandom(1024))
    if files == MANY:
        interrupt_merge(name)
    costs = {}

    def cost(step: str, *lines: str) -> None:
        before = cpu_seconds()
        for line in lines:
            nexus(*line.split())
        costs[step] = cpu_seconds() - before

    cost("diff", f"diff {name} --name-status")
    cost("merge", f"merge {name}")
    assert sum(len(names) for _, _, names in os.walk(name)) == files
    # `gc` does at once what a removal leaves to the background.
    cost("branch rm", f"branch rm {name}", "gc")
    nexus("snapshot", "create", name, f"{name}-full")
    cost("restore", f"snapshot restore {name}-empty", "gc")
    assert not os.listdir(name)
    snapshots = " ".join(os.listdir(f"{name}/.snapshots"))
    cost("snapshot rm", f"snapshot rm {snapshots}", "gc")
    return costs


few = measure(FEW)
many = measure(MANY)
for step, seconds in many.items():
    print(f"{step}: {few[step]:.2f} s of CPU for {FEW} files, {seconds:.2f} s for {MANY}")
for step, seconds in many.items():
    assert seconds <= MAX_FACTOR * max(few[step], MIN_SECONDS), f"{step} is not linear: {few} and {many}"
