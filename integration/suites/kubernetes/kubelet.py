"""A server, a CSI driver, and the calls of a kubelet. It runs as the first process of private namespaces.

curl speaks HTTP/2, and the messages are encoded here, so that the tests share no code with the driver.
"""

import enum
import json
import os
import re
import subprocess
import urllib.parse
from dataclasses import dataclass, field
from pathlib import Path

from polling import wait_until

TIMEOUT_SECONDS = 90
PROGRAM = os.environ["PROGRAM"]
SERVER = "127.0.0.1:7421"
KUBELET = Path("/run/kubelet")
SOCKET = KUBELET / "plugins_registry/csi@nexusfs.sock"
STATE = Path("/run/nexus-csi")


class Code(enum.IntEnum):
    OK = 0
    INVALID_ARGUMENT = 3
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15


@dataclass
class Reply:
    code: Code
    message: str
    body: bytes

    def expect(self, code: Code = Code.OK, text: str = "") -> bytes:
        assert self.code == code and text in self.message, self
        return self.body


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(tag: int, value: int | str | bytes | dict[str, str]) -> bytes:
    if isinstance(value, dict):
        return b"".join(encode(tag, encode(1, key) + encode(2, text)) for key, text in value.items())
    if isinstance(value, int):
        return varint(tag << 3) + varint(value)
    data = value.encode() if isinstance(value, str) else value
    return varint(tag << 3 | 2) + varint(len(data)) + data


def call(method: str, message: bytes = b"", authority: str = "localhost") -> Reply:
    command = ["curl", "-sS", "--noproxy", "*", "--http2-prior-knowledge", "--unix-socket", str(SOCKET)]
    command += ["-H", "content-type: application/grpc", "-H", "te: trailers", "-H", f"Host: {authority}"]
    command += ["--dump-header", "/dev/stderr", "--data-binary", "@-", f"http://localhost/{method}"]
    ended = subprocess.run(command, input=len(message).to_bytes(5, "big") + message, capture_output=True, check=False)
    headers = dict(re.findall(r"grpc-(\w+): (.*)\r", ended.stderr.decode()))
    assert "status" in headers, ended.stderr
    return Reply(Code(int(headers["status"])), urllib.parse.unquote(headers.get("message", "")), ended.stdout[5:])


def output(*command: str) -> str:
    return subprocess.check_output(command, text=True).strip()


def nexus(line: str) -> str:
    return output(PROGRAM, "--mount", os.path.abspath("data"), *line.split())


def branches() -> dict[str, dict[str, object]]:
    return {branch["name"]: branch for branch in json.loads(nexus("branch ls --json"))}


def http(path: str) -> str:
    return output("curl", "-sS", "--noproxy", "*", f"http://127.0.0.1:9743{path}")


def metric(name: str) -> int:
    return int(re.findall(rf"^nexus_csi_{name} (\d+)$", http("/metrics"), re.MULTILINE)[0])


def processes(part: str) -> dict[int, bytes]:
    """Reads /proc/PID/`part` of each process of the test."""
    found = {}
    for path in Path("/proc").glob(f"[0-9]*/{part}"):
        try:
            found[int(path.parent.name)] = path.read_bytes()
        except (FileNotFoundError, ProcessLookupError):
            pass
    return found


def daemons() -> list[int]:
    return [pid for pid, words in processes("cmdline").items() if b"\0--daemon\0" in words]


def mounts() -> list[str]:
    return [line for line in Path("/proc/mounts").read_text().splitlines() if f" {KUBELET}/" in line]


def assert_clean() -> None:
    wait_until("all daemons exit", lambda: not daemons(), TIMEOUT_SECONDS)
    left = [*mounts(), *STATE.iterdir(), *KUBELET.glob("pods/*/mount"), *Path("/run").glob("nexus-remote/*")]
    assert not left, left


def start(log: str, *arguments: str) -> subprocess.Popen[bytes]:
    with open(log, "ab") as errors:
        process = subprocess.Popen([PROGRAM, *arguments], stdout=subprocess.PIPE, stderr=errors)
    assert process.stdout and process.stdout.readline().startswith(b"listening on"), Path(log).read_text()
    return process


def start_server() -> subprocess.Popen[bytes]:
    return start("server.log", "serve", "--data", "data", "--listen", SERVER, "--lease", "5s", "--max-branches", "3")


def start_driver(*flags: str) -> subprocess.Popen[bytes]:
    return start("driver.log", "csi", "--server", SERVER, "--kubelet-dir", str(KUBELET), "--http", "9743", *flags)


def set_up() -> subprocess.Popen[bytes]:
    """Starts a server with /app, which the user of the file `token` may change, and /private."""
    assert os.getpid() == 1, "run this in private namespaces"
    output("ip", "link", "set", "lo", "up")
    output("mount", "-t", "tmpfs", "tmpfs", "/run")
    os.umask(0o022)
    SOCKET.parent.mkdir(parents=True)
    server = start_server()
    output("sh", "-ec", "mkdir -p app/docs private; echo base >app/base; tar -cf files.tar app private")
    nexus("import / -f files.tar")
    Path("token").write_text(nexus("token create user:pods"))
    nexus("grant pods editor /app")
    return server


@dataclass
class Pod:
    """A pod with one volume, whose user and fsGroup are 1000."""

    name: str
    attributes: dict[str, str]
    token: str = field(default_factory=lambda: Path("token").read_text() + "\n")

    @property
    def target(self) -> Path:
        return KUBELET / "pods" / self.name / "mount"

    def publish(self, more: bytes = b"") -> Reply:
        """The fields in `more` replace the usual ones, or are merged with them."""
        self.target.parent.mkdir(parents=True, exist_ok=True)
        context = {"csi.storage.k8s.io/pod.name": self.name, "csi.storage.k8s.io/pod.namespace": "team"}
        capability = encode(2, encode(3, "1000")) + encode(3, encode(1, 1))
        request = encode(1, "volume") + encode(4, str(self.target)) + encode(5, capability)
        request += encode(7, {"token": self.token} if self.token else {}) + encode(8, context | self.attributes)
        return call("csi.v1.Node/NodePublishVolume", request + more)

    def unpublish(self, more: bytes = b"") -> Reply:
        return call("csi.v1.Node/NodeUnpublishVolume", encode(1, "volume") + encode(2, str(self.target)) + more)

    def run(self, script: str, uid: int = 1000, group: int | None = None) -> str:
        user = ["setpriv", f"--reuid={uid}", f"--regid={uid}", f"--groups={group or uid}"]
        return output(*user, "sh", "-ec", f"cd {self.target}; {script}")

    def can_read(self, name: str) -> bool:
        return subprocess.run(["cat", self.target / name], capture_output=True, check=False).returncode == 0
