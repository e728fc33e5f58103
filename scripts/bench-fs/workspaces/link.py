"""A TCP proxy that adds a round trip. It is a process of its own, so that the benchmark's threads cannot delay it."""

import queue
import socket
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from .lab import Lab, daemon

PIECE_BYTES = 256 << 10
MAX_PIECES_IN_FLIGHT = 4096


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


@contextmanager
def link(lab: Lab, port: int, round_trip_ms: int) -> Iterator[int]:
    """Yields the port at which clients reach the server at `port`. Without a delay, there is no proxy."""
    if round_trip_ms == 0:
        yield port
        return
    near = free_port()
    with daemon(lab.directory() / "log", "ready", sys.executable, "-B", "-m", __name__, *map(str, (near, port, round_trip_ms))):
        yield near


def forward(source: socket.socket, sink: socket.socket, delay_s: float) -> None:
    """Copies one direction of a connection until it ends. Each piece is sent `delay_s` after it arrived."""
    pieces: queue.Queue[tuple[float, bytes]] = queue.Queue(MAX_PIECES_IN_FLIGHT)

    def receive() -> None:
        # A reset ends the connection as a close does.
        with suppress(OSError):
            while piece := source.recv(PIECE_BYTES):
                pieces.put((time.monotonic() + delay_s, piece))
        pieces.put((0, b""))

    threading.Thread(target=receive, daemon=True).start()
    with suppress(OSError):
        for due, piece in iter(pieces.get, (0, b"")):
            if (wait_s := due - time.monotonic()) > 0:
                time.sleep(wait_s)
            sink.sendall(piece)
        sink.shutdown(socket.SHUT_WR)


def serve(near: int, far: int, round_trip_ms: int) -> None:
    listener = socket.create_server(("127.0.0.1", near))
    print("ready", flush=True)
    while True:
        client, _ = listener.accept()
        server = socket.create_connection(("127.0.0.1", far))
        for source, sink in ((client, server), (server, client)):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=forward, args=(source, sink, round_trip_ms / 2000), daemon=True).start()


if __name__ == "__main__":
    serve(*map(int, sys.argv[1:]))
