"""Starts the file systems that are measured, and their servers."""

import json
import shutil
import time
from pathlib import Path
from typing import Any

from .lab import KEY, START_TIMEOUT_S, Failure, Lab, Word, run, wait_until
from .link import PORTS, Network
from .work import fsync


def start_minio(lab: Lab, network: Network) -> str:
    """Returns the endpoint of a server with the empty bucket `bench`."""
    port = next(PORTS)
    lab.start("API:", "env", "MINIO_UPDATE=off", "MINIO_BROWSER=off", "minio", "server", lab.directory(), f"--address=127.0.0.1:{port}")
    signature = ["--user", f"{KEY}:{KEY}", "--aws-sigv4", "aws:amz:us-east-1:s3"]
    run("curl", "--fail", "--retry", 5, "--request", "PUT", *signature, f"http://127.0.0.1:{port}/bench")
    return f"http://{network.address(port)}"


def store_flags(lab: Lab, network: Network) -> list[str]:
    return ["--store", "s3://bench/nexus", "--endpoint", start_minio(lab, network)]


class Volume:
    """A mounted volume."""

    def __init__(self, lab: Lab, *flags: Word) -> None:
        self.lab = lab
        self.flags = flags
        self.root = lab.directory()
        self.data = lab.directory() / "data"
        self.mount()

    def mount(self) -> None:
        words: list[Word] = ["mount", self.root, "--data", self.data, "--foreground", "--config", "/dev/null", *self.flags]
        self.daemon = self.lab.start("mounted at ", self.lab.program, *words)

    def command(self, *words: Word) -> str:
        return self.lab.nexus(*words, "--mount", self.root)

    def flush(self) -> None:
        self.lab.nexus("flush", self.root)

    def remount_cold(self) -> None:
        self.lab.nexus("umount", "--wait", self.root)
        self.daemon.wait(START_TIMEOUT_S)
        shutil.rmtree(self.data / "cache")
        self.mount()


class Zone:
    """A zone whose first member does the work."""

    def __init__(self, lab: Lab, network: Network, kind: str, members: int = 3) -> None:
        """`kind` is strong, close, fast, or store for a strong zone with a store."""
        self.lab = lab
        self.network = network
        self.options = ["-o", "zone_commit=close"] if kind == "close" else []
        self.store = store_flags(lab, network) if kind == "store" else []
        self.members: list[Volume] = []
        self.root = self.add_volume()
        self.root.mkdir()
        lab.nexus("share", self.root, "--mode", "fast" if kind == "fast" else "strong", *self.store)
        for _ in range(members - 1):
            self.join()

    def add_volume(self) -> Path:
        port = next(PORTS)
        self.members.append(Volume(self.lab, "--listen", f"127.0.0.1:{port}", "--advertise", self.network.address(port), *self.options))
        return self.members[-1].root / "zone"

    def join(self) -> Path:
        directory = self.add_volume()
        self.lab.nexus("join", self.members[0].command("zone", "invite", "zone").strip(), directory, *self.store)
        if len(self.members) > 2:
            wait_until("all members vote", lambda: all(member["votes"] for member in zone_status(self.members[0])["members"]))
        return directory

    def check_leader(self) -> None:
        if not any(member["here"] and member["leads"] for member in zone_status(self.members[0])["members"]):
            raise Failure("the member that does the work no longer leads")

    def flush(self) -> None:
        fsync(self.root)
        if self.store:
            self.members[0].flush()

    def other_root(self) -> Path:
        """The zone on the member that has the least of the content."""
        return min(self.members[1:], key=lambda member: zone_status(member)["mirror_bytes"]).root / "zone"


def zone_status(member: Volume) -> Any:
    return json.loads(member.command("zone", "status", "--json"))[0]


class JuiceFs:
    """JuiceFS on Redis and MinIO, or without a network on Badger and the local disk."""

    def __init__(self, lab: Lab, network: Network | None, *flags: Word) -> None:
        self.lab = lab
        self.flags = flags
        if network:
            port = next(PORTS)
            # Like a zone, Redis syncs a change before it answers.
            durable = ["--appendonly", "yes", "--appendfsync", "always"]
            lab.start("Ready to accept", "redis-server", "--bind", "127.0.0.1", "--port", port, "--dir", lab.directory(), *durable)
            self.metadata = f"redis://{network.address(port)}/1"
            storage = ["minio", "--bucket", f"{start_minio(lab, network)}/bench", "--access-key", KEY, "--secret-key", KEY]
        else:
            self.metadata = f"badger://{lab.directory()}"
            storage = ["file", "--bucket", f"{lab.directory()}/"]
        run("juicefs", "format", "--trash-days", 0, "--storage", *storage, self.metadata, "bench")
        self.root = self.other_root()

    def other_root(self) -> Path:
        """Makes a new mount, with an empty cache."""
        point = self.lab.directory()
        flags: list[Word] = ["--no-usage-report", "--cache-dir", self.lab.directory(), *self.flags]
        self.lab.start(point.is_mount, "juicefs", "mount", *flags, self.metadata, point)
        # The mount appears before its daemon has finished starting.
        time.sleep(0.3)
        return point

    def flush(self) -> None:
        """It has uploaded each file at its close."""

    def remount_cold(self) -> None:
        run("umount", "--lazy", self.root)
        self.root = self.other_root()
