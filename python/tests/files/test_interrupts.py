"""Ctrl-C and other signals end calls that wait. The signal comes from a thread, so the calls must release the GIL."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time

import pytest

import nexusfs

# Far less than the 30 s or more that each call would otherwise wait, with room for a busy machine.
PROMPTLY_S = 10


@contextlib.contextmanager
def interrupted(after_s=0.3):
    """Expects the block to wait until a SIGINT ends it."""
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    timer = threading.Timer(after_s, os.kill, (os.getpid(), signal.SIGINT))
    start = time.monotonic()
    try:
        with pytest.raises(KeyboardInterrupt):
            timer.start()
            yield
    finally:
        timer.cancel()
        timer.join()
        signal.signal(signal.SIGINT, previous)
    assert time.monotonic() - start < PROMPTLY_S


def test_ctrl_c_ends_each_kind_of_call_and_the_connection_survives(own_server):
    data = os.urandom(4 << 20)
    with own_server.connect() as writer:
        writer.write_bytes("large", data)
    with own_server.connect() as fs, fs.open("large", "rb", 0) as file:
        file.seek(3 << 20)
        own_server.hang()
        for call in own_server.connect, fs.listdir, fs.snapshots, lambda: fs.stat("other"), lambda: file.read(100):
            with interrupted():
                call()
        own_server.resume()
        assert file.read(100) == data[3 << 20 :][:100]
        assert fs.listdir() == ["large"]


def open_when_free(data_dir):
    """A volume stays open until its last call has ended."""
    deadline = time.monotonic() + PROMPTLY_S
    while True:
        try:
            return nexusfs.open(data_dir)
        except nexusfs.NexusError as error:
            if error.code != "busy" or time.monotonic() > deadline:
                raise
        time.sleep(0.01)


def test_ctrl_c_stops_the_removal_of_a_tree(tmp_path):
    with nexusfs.open(tmp_path) as fs:
        fs.mkdir("top")
        for number in range(10_000):
            fs.mkdir(f"top/{number}")
        with interrupted(after_s=0.02):
            fs.rmtree("top")
    with open_when_free(tmp_path) as fs:
        assert fs.listdir("top")


def test_a_handler_that_returns_lets_the_call_finish(own_server):
    previous = signal.signal(signal.SIGUSR1, lambda *_: own_server.resume())
    with own_server.connect() as fs:
        own_server.hang()
        threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGUSR1)).start()
        assert fs.listdir() == []
    signal.signal(signal.SIGUSR1, previous)


def test_one_ctrl_c_ends_a_program_with_unsaved_writes(own_server):
    program = """if True:
        import os, signal, sys, threading, nexusfs
        signal.signal(signal.SIGINT, signal.default_int_handler)
        with nexusfs.connect(*sys.argv[1:]) as fs, fs.open("file", "wb") as file:
            print(flush=True)
            input()
            threading.Timer(1, os.kill, (os.getpid(), signal.SIGINT)).start()
            while True:
                file.write(bytes(100_000))
    """
    command = [sys.executable, "-c", program, own_server.address, own_server.token]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as child:
        try:
            child.stdout.readline()
            own_server.hang()
            _, errors = child.communicate(b"\n", timeout=PROMPTLY_S + 5)
        finally:
            child.kill()
    assert (child.returncode, errors.splitlines()[-1]) == (-signal.SIGINT, b"KeyboardInterrupt")
