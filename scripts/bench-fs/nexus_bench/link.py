"""A TCP proxy that adds a round trip. It is a process of its own, so that the benchmark's threads cannot delay it."""

import itertools
import queue
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import IO

from .lab import Lab

# The network namespace is new, and Linux takes the ports of clients from a higher range.
PORTS = itertools.count(10_000)
PIECE_BYTES = 256 << 10
MAX_PIECES_IN_FLIGHT = 4096


class Network:
    """The links to some servers. They start without a delay, so that setting up is quick."""

    def __init__(self, lab: Lab, has_proxies: bool = False) -> None:
        self.lab = lab
        self.has_proxies = has_proxies
        self.controls: list[IO[bytes]] = []

    def address(self, port: int) -> str:
        """Returns the address at which clients reach the server at `port`."""
        if not self.has_proxies:
            return f"127.0.0.1:{port}"
        near = next(PORTS)
        proxy = self.lab.start("ready", sys.executable, "-B", "-m", __name__, near, port)
        assert proxy.stdin
        self.controls.append(proxy.stdin)
        return f"127.0.0.1:{near}"

    def delay(self, round_trip_ms: int) -> None:
        for control in self.controls:
            control.write(b"%d\n" % round_trip_ms)
        # Members estimate their distances from heartbeats.
        time.sleep(2)


def forward(source: socket.socket, sink: socket.socket, delay_s: Callable[[], float]) -> None:
    """Copies one direction of a connection until it ends. Each piece is sent `delay_s` after it arrived."""
    pieces: queue.Queue[tuple[float, bytes]] = queue.Queue(MAX_PIECES_IN_FLIGHT)

    def receive() -> None:
        # A reset ends the connection as a close does.
        with suppress(OSError):
            while piece := source.recv(PIECE_BYTES):
                pieces.put((time.monotonic() + delay_s(), piece))
        pieces.put((0, b""))

    threading.Thread(target=receive, daemon=True).start()
    with suppress(OSError):
        for due, piece in iter(pieces.get, (0, b"")):
            if (wait_s := due - time.monotonic()) > 0:
                time.sleep(wait_s)
            sink.sendall(piece)
        sink.shutdown(socket.SHUT_WR)


def serve(near: int, far: int) -> None:
    """Each line of the standard input sets the round trip, in milliseconds."""
    listener = socket.create_server(("127.0.0.1", near))
    delay_s = 0.0

    def accept() -> None:
        while True:
            client, _ = listener.accept()
            try:
                server = socket.create_connection(("127.0.0.1", far))
            except ConnectionRefusedError:
                client.close()
                continue
            for source, sink in ((client, server), (server, client)):
                sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=forward, args=(source, sink, lambda: delay_s), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    print("ready", flush=True)
    for line in sys.stdin:
        delay_s = int(line) / 2000


if __name__ == "__main__":
    serve(*map(int, sys.argv[1:]))
