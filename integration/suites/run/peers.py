"""The servers that the network cases talk to, and a client that floods the relay.

`internet` serves every name under example.test, in the namespace that internet.sh has made for it. It writes each
packet that arrives to the file `packets`, and each request of the proxy to `tunnels`.
`machine` serves on the machine of the case. Each mode prints a line when it is ready.
"""

import hashlib
import io
import json
import resource
import select
import signal
import socket
import ssl
import struct
import subprocess
import sys
import tarfile
import threading
import zipfile
from collections.abc import Callable
from contextlib import suppress
from http.server import SimpleHTTPRequestHandler
from pathlib import Path
from socketserver import BaseServer

PUBLIC_V4 = "203.0.113.1"
PUBLIC_V6 = "2001:db8::1"
# By the first label. Every other name has both public addresses.
ADDRESSES = {
    "v4": [PUBLIC_V4],
    "v6": [PUBLIC_V6],
    "loopback": ["127.0.0.1"],
    "loopback6": ["::1"],
    "mapped": ["::ffff:127.0.0.1"],
    "machine": ["203.0.113.2"],
    "private": ["10.9.0.1"],
    "private6": ["fd00:9::1"],
    "metadata": ["169.254.9.1"],
    "proxied": [],
}
REGISTRY = "https://registry.example.test"
DNS_FAMILIES = {1: socket.AF_INET, 28: socket.AF_INET6}
ETH_P_ALL = 3
PROTOCOLS = {6: "tcp", 17: "udp"}

Handler = Callable[[socket.socket], object]


def in_background(function: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=function, args=arguments, daemon=True).start()


def record(file: str, line: str) -> None:
    with open(file, "a") as log:
        print(line, file=log)


def serve(address: int | str, handle: Handler) -> None:
    """Serves a TCP port on all addresses, or a Unix socket."""
    if isinstance(address, int):
        listener = socket.create_server(("::", address), family=socket.AF_INET6, dualstack_ipv6=True, backlog=4096)
    else:
        listener = socket.create_server(address, family=socket.AF_UNIX)

    def serve_one(client: socket.socket) -> None:
        with client, suppress(OSError):
            handle(client)

    def accept() -> None:
        while True:
            in_background(serve_one, listener.accept()[0])

    in_background(accept)


class Web(SimpleHTTPRequestHandler):
    """Serves the files in `www`. The top page names the address that the client has reached."""

    def do_GET(self) -> None:
        if self.path != "/":
            super().do_GET()
            return
        address = self.connection.getsockname()
        place = address[0].removeprefix("::ffff:") if isinstance(address, tuple) else "a socket"
        body = f"reached {place}\n".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *arguments: object) -> None:
        pass


def http(client: socket.socket) -> None:
    Web(client, ("", 0), BaseServer(("", 0), Web), directory="www")


def https(client: socket.socket) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("tls.pem", "tls.key")
    with context.wrap_socket(client, server_side=True) as secured:
        http(secured)


def ssh(client: socket.socket) -> None:
    command = ["/usr/sbin/dropbear", "-i", "-s", "-r", "host.key"]
    subprocess.run(command, stdin=client.fileno(), stdout=client.fileno(), check=False)


def repeat(client: socket.socket) -> None:
    """Sends one line back three times."""
    client.sendall(client.makefile("rb").readline() * 3)


def carry(client: socket.socket, server: socket.socket) -> None:
    while True:
        source = select.select([client, server], [], [])[0][0]
        if not (data := source.recv(65536)):
            return
        (server if source is client else client).sendall(data)


def proxy(client: socket.socket) -> None:
    """An HTTP proxy, for which every name is this host. On port 3129, it tunnels only to port 443."""
    lines = client.makefile("r")
    method, target, _ = lines.readline().split()
    headers = [line.strip() for line in iter(lines.readline, "\n")]
    record("tunnels", " ".join([method, target, *headers]))
    if method != "CONNECT":
        with socket.create_connection((PUBLIC_V4, 80)) as server:
            server.sendall(b"GET / HTTP/1.0\r\n\r\n")
            carry(client, server)
    elif client.getsockname()[1] == 3129 and not target.endswith(":443"):
        client.sendall(b"HTTP/1.1 403 Forbidden\r\n\r\n")
    else:
        with socket.create_connection((PUBLIC_V4, int(target.rpartition(":")[2]))) as server:
            client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
            carry(client, server)


def socks(client: socket.socket) -> None:
    """A SOCKS proxy, for which every host is 198.51.100.1. Version 5 needs a password."""
    request = client.recv(512)
    if request[0] == 4:
        host, port = request[9:-1].decode() or socket.inet_ntoa(request[4:8]), request[2:4]
        client.sendall(b"\0\x5a" + bytes(6))
    else:
        client.sendall(b"\5\2")
        if client.recv(512) != b"\1\2me\6secret":
            client.sendall(b"\1\1")
            return
        client.sendall(b"\1\0")
        request = client.recv(512)
        host, port = request[5:-2].decode(), request[-2:]
        client.sendall(b"\5\0\0\1" + bytes(6))
    record("tunnels", f"SOCKS {host}")
    with socket.create_connection(("198.51.100.1", int.from_bytes(port, "big"))) as server:
        carry(client, server)


def answer_queries(server: socket.socket) -> None:
    while True:
        query, client = server.recvfrom(1500)
        name_end = query.index(0, 12)
        first_label = query[13 : 13 + query[12]].decode()
        if first_label == "silent":
            continue
        (kind,) = struct.unpack_from("!H", query, name_end + 1)
        answers = []
        for address in ADDRESSES.get(first_label, [PUBLIC_V4, PUBLIC_V6]):
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            if family == DNS_FAMILIES.get(kind):
                packed = socket.inet_pton(family, address)
                answers.append(struct.pack("!HHHIH", 0xC00C, kind, 1, 60, len(packed)) + packed)
        header = query[:2] + struct.pack("!5H", 0x8180, 1, len(answers), 0, 0)
        server.sendto(header + query[12 : name_end + 5] + b"".join(answers), client)


def capture(tap: socket.socket) -> None:
    """Records the IP packets from the machine, except those that the link itself needs."""
    while True:
        packet, (_, ether_type, direction, *_) = tap.recvfrom(2048)
        if direction == socket.PACKET_OUTGOING or ether_type not in (0x0800, 0x86DD):
            continue
        if ether_type == 0x0800:
            protocol = packet[9]
            destination = socket.inet_ntop(socket.AF_INET, packet[16:20])
            payload = packet[4 * (packet[0] & 0xF) :]
        else:
            protocol = packet[6]
            destination = socket.inet_ntop(socket.AF_INET6, packet[24:40])
            payload = packet[40:]
        is_neighbour_discovery = protocol == socket.IPPROTO_ICMPV6 and 133 <= payload[0] <= 137
        if is_neighbour_discovery or destination == "ff02::16":
            continue
        port = int.from_bytes(payload[2:4], "big")
        record("packets", f"{PROTOCOLS.get(protocol, protocol)} {destination} {port}")


def put(path: str, content: str | bytes) -> None:
    file = Path("www", path)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content.encode() if isinstance(content, str) else content)


def tarball(files: dict[str, str]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, text in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(text)
            archive.addfile(member, io.BytesIO(text.encode()))
    return buffer.getvalue()


def publish_packages() -> None:
    """Publishes the package `tiny` for pip, npm and cargo."""
    wheel = "tiny-1.0-py3-none-any.whl"
    put("simple/tiny/index.html", f'<!DOCTYPE html><a href="{wheel}">{wheel}</a>')
    with zipfile.ZipFile(f"www/simple/tiny/{wheel}", "w") as archive:
        archive.writestr("tiny.py", "print('from pip')")
        archive.writestr("tiny-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: tiny\nVersion: 1.0\n")
        archive.writestr("tiny-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr("tiny-1.0.dist-info/RECORD", "")

    package = {"name": "tiny", "version": "1.0.0"}
    files = {"package/package.json": json.dumps(package), "package/index.js": "console.log('from npm')"}
    put("npm/tiny.tgz", tarball(files))
    versions = {"1.0.0": {**package, "dist": {"tarball": f"{REGISTRY}/npm/tiny.tgz"}}}
    put("npm/tiny", json.dumps({"name": "tiny", "dist-tags": {"latest": "1.0.0"}, "versions": versions}))

    manifest = '[package]\nname = "tiny"\nversion = "1.0.0"\n'
    crate = tarball({"tiny-1.0.0/Cargo.toml": manifest, "tiny-1.0.0/src/lib.rs": "// from cargo"})
    put("crates/tiny/1.0.0/download", crate)
    put("index/config.json", json.dumps({"dl": f"{REGISTRY}/crates"}))
    entry = {"name": "tiny", "vers": "1.0.0", "deps": [], "features": {}, "cksum": hashlib.sha256(crate).hexdigest()}
    put("index/ti/ny/tiny", json.dumps(entry))


def publish_repository() -> None:
    """Publishes `tiny.git`, which the user `git` can also reach over SSH with the key `user.key`."""
    script = """
        git init -q --bare -b main www/tiny.git
        printf 'commit refs/heads/main\\ncommitter A <a@example.test> 0 +0000\\ndata 0\\n%s\\ndata 8\\nfrom git\\n' \\
            'M 644 inline README' | git -C www/tiny.git fast-import --quiet
        git -C www/tiny.git update-server-info
        ssh-keygen -q -t ed25519 -N '' -f user.key
        chmod 644 user.key
        install -D -m 600 user.key.pub www/.ssh/authorized_keys
        dropbearkey -t ed25519 -f host.key 2>&1 | sed -n 's/^ssh-/git.example.test &/p' >known_hosts
    """
    subprocess.run(["sh", "-ec", script], check=True)


def internet(https: Handler = https) -> None:
    publish_packages()
    publish_repository()
    handlers = {22: ssh, 80: http, 443: https, 1080: socks, 3128: proxy, 3129: proxy, 7000: repeat, 8080: http}
    for port, handle in handlers.items():
        serve(port, handle)
    # Linux completes these connections, but nothing ever reads them.
    stalled = socket.create_server(("", 7001), backlog=4096)
    resolver = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    resolver.bind((PUBLIC_V4, 53))
    in_background(answer_queries, resolver)
    tap = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
    tap.bind(("downlink", ETH_P_ALL))
    in_background(capture, tap)
    with stalled:
        print("ready", flush=True)
        signal.pause()


def machine(*addresses: str) -> None:
    """Serves HTTP on ports, on the paths of Unix sockets, and on abstract sockets that start with @."""
    for address in addresses:
        serve(int(address) if address.isdigit() else address.replace("@", "\0"), http)
    print("ready", flush=True)
    signal.pause()


def flood(host: str) -> None:
    """Looks up too many names, opens too many connections to the stalled port, and holds them."""
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    address = socket.gethostbyname(host)
    names = 1
    for number in range(1100):
        with suppress(socket.gaierror):
            socket.gethostbyname(f"n{number}.{host}")
            names += 1
    held = []
    poll = select.poll()
    for _ in range(1100):
        with suppress(ConnectionResetError):
            held.append(socket.create_connection((address, 7001)))
            poll.register(held[-1], select.POLLIN)
    # The relay resets those that exceed its limit.
    connections = len(held)
    while connections > 1024 and (reset := poll.poll(20_000)):
        for descriptor, _ in reset:
            poll.unregister(descriptor)
        connections -= len(reset)
    print(f"{names} names, {connections} connections", flush=True)
    signal.pause()


if __name__ == "__main__":
    MODES: dict[str, Callable[..., None]] = {"internet": internet, "machine": machine, "flood": flood}
    MODES[sys.argv[1]](*sys.argv[2:])
