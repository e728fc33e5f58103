"""Uses `nexus-fuse run` from an interactive shell on a pseudo-terminal of its own."""

import os
import pty
import select

# Counts interrupts, and suspends itself the way editors do.
PROGRAM = """
import ctypes, errno, os, signal, sys, termios
libc = ctypes.CDLL(None, use_errno=True)
for request in termios.TIOCSTI, termios.TIOCSTI | 1 << 32, termios.TIOCLINUX:
    assert libc.ioctl(0, ctypes.c_ulong(request), b" ") == -1 and ctypes.get_errno() == errno.EPERM
interrupts = []
signal.signal(signal.SIGINT, lambda *_: (interrupts.append(1), os.write(1, b"interrupted")))
signal.signal(signal.SIGCONT, lambda *_: os.write(1, b"continued"))
os.write(1, f"on {os.ttyname(0)}".encode())
while (line := os.read(0, 100)) != b"quit\\n":
    os.kill(0, signal.SIGTSTP)
sys.exit(40 + len(interrupts))
"""

pid, terminal = pty.fork()
if pid == 0:
    os.execvpe("bash", ["bash", "--norc", "-i"], {**os.environ, "PS1": "outer> ", "PROGRAM": PROGRAM, "TERM": "dumb"})
unread = b""


def type_and_expect(keys, *texts):
    global unread
    os.write(terminal, keys.encode())
    for text in map(str.encode, texts):
        while text not in unread:
            assert select.select([terminal], [], [], 30)[0], f"after {keys!r}, expected {text} in {unread}"
            unread += os.read(terminal, 4096)
        unread = unread.split(text, 1)[1]


type_and_expect("", "outer> ")
type_and_expect('nexus-fuse run -- python3 -c "$PROGRAM"\n', "on /dev/console")
type_and_expect("\x03", "interrupted")
for keys in "\x1a", "suspend\n":
    type_and_expect(keys, "Stopped", "outer> ")
    type_and_expect("fg\n", "continued")
type_and_expect("quit\n", "outer> ")
type_and_expect("echo status $?\n", "status 41", "outer> ")

# A shell inside has job control, and the script that started it gets the terminal back.
script = "nexus-fuse run --env PS1=inner% -- bash --norc -i; echo next $((1 + 1)); read line; echo got $line"
type_and_expect(f"sh -c '{script}'\n", "echo got", "inner%")
type_and_expect("sh -c 'echo job $((2 + 2)); exec sleep 1000'\n", "job 4")
type_and_expect("\x1a", "Stopped", "inner%")
type_and_expect("kill -KILL %1; disown; exit\n", "next 2")
type_and_expect("text\n", "got text", "outer> ")
os.write(terminal, b"exit\n")
assert os.waitpid(pid, 0)[1] == 0
