"""Runs each line of standard input as Python in the directory argv[1], and prints one line for it.

That is the value of an expression, "ok" if there is none, or the name of the error number.
"""

import errno
import fcntl
import itertools
import os
import select
import signal
import sys


def read(path):
    with open(path) as file:
        return file.read()


def write(path, text, mode="w"):
    with open(path, mode) as file:
        file.write(text)


def replace(path, text):
    write(path + ".new", text)
    os.rename(path + ".new", path)


def hold(path, flags=0):
    return os.open(path, os.O_RDWR | os.O_CREAT | flags)


def put(fd, text):
    assert os.pwrite(fd, text.encode(), 0) == len(text)


def get(fd):
    return os.pread(fd, 4096, 0).decode()


def store(fd, text):
    put(fd, text)
    os.fsync(fd)


def lock(kind, fd, how="EX", wait=False):
    call = {"fcntl": fcntl.lockf, "flock": fcntl.flock}[kind]
    call(fd, getattr(fcntl, "LOCK_" + how) | (0 if wait or how == "UN" else fcntl.LOCK_NB))


def until_stopped():
    """Counts until more input arrives."""
    for number in itertools.count():
        yield number
        if select.select([0], [], [], 0)[0]:
            return


def watch(path):
    """Reads a file of 100 equal numbers, which must never fall."""
    last = 0
    for _ in until_stopped():
        numbers = [int(word) for word in read(path).split()]
        assert len(numbers) == 100 and len(set(numbers)) == 1 and numbers[0] >= last, (last, numbers)
        last = numbers[0]


def repeat(change):
    """Makes changes that would fail or show if applied twice, in the directory of that name. Returns their number."""
    log = hold(f"{change}/log", os.O_APPEND)
    write(f"{change}/0", "")
    for number in until_stopped():
        old, new = f"{change}/{number}", f"{change}/{number + 1}"
        if change == "append":
            os.write(log, f"{number}\n".encode())
            os.close(os.dup(log))
        elif change == "mkdir":
            os.mkdir(new)
        elif change == "rename":
            os.rename(old, new)
        else:
            os.close(hold(new, os.O_EXCL))
    os.close(log)
    return number + 1


def verify(change, count):
    """Checks the result of repeat()."""
    names = sorted(int(name) for name in os.listdir(change) if name != "log")
    assert names == {"append": [0], "rename": [count]}.get(change, list(range(count + 1))), names
    lines = [int(line) for line in read(f"{change}/log").split()]
    assert lines == list(range(count if change == "append" else 0)), lines


def fill(path, megabytes):
    with open(path, "wb") as file:
        file.writelines(os.urandom(1 << 20) for _ in range(megabytes))


def interrupt(*_):
    raise OSError(errno.EINTR, "interrupted")


def answer(line):
    try:
        code = compile(line, "line", "eval")
    except SyntaxError:
        code = compile(line, "line", "exec")
    try:
        value = eval(code, globals())
    except OSError as error:
        return errno.errorcode[error.errno]
    except (AssertionError, ValueError) as error:
        return repr(error)
    return "ok" if value is None else value


def main():
    signal.signal(signal.SIGUSR1, interrupt)
    os.chdir(sys.argv[1])
    print("ok", flush=True)
    # Unbuffered, so that until_stopped() sees the next line.
    with open(0, "rb", buffering=0) as lines:
        for line in lines:
            if line.strip():
                print(answer(line.decode()), flush=True)


main()
