"""The file systems on which programs are timed. Each starts its servers, and yields a function that mounts it."""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

from . import hub
from .lab import Failure, Lab, Word, daemon, run
from .link import free_port, link

# Makes a new mount of the same files, with its disk cache in the given directory if it has one.
Mount = Callable[[Path], AbstractContextManager[Path]]
# The key of nexus-s3-server.
S3_KEY = "nexus-test"


@contextmanager
def host(lab: Lab, _round_trip_ms: int) -> Iterator[Mount]:
    root = lab.directory()

    @contextmanager
    def mount(_cache: Path) -> Iterator[Path]:
        yield root

    yield mount


@contextmanager
def view(lab: Lab, _round_trip_ms: int) -> Iterator[Mount]:
    program = lab.options.program
    data = lab.directory() / "data"
    whole = lab.directory()

    @contextmanager
    def mount(_cache: Path) -> Iterator[Path]:
        point = lab.directory()
        run(program, "mount", point, "--data", data, "--as", "agent:bench")
        yield point / "app"
        hub.unmount(lab, point)

    run(program, "mount", whole, "--data", data, "--config", "/dev/null")
    try:
        (whole / "app").mkdir()
        run(program, "agent", "add", "bench", "--write", whole / "app")
        yield mount
    finally:
        hub.unmount(lab, whole)


@contextmanager
def branch(lab: Lab, round_trip_ms: int, is_delegated: bool = False) -> Iterator[Mount]:
    with hub.serve(lab, lab.directory() / "data") as server, link(lab, server.port, round_trip_ms) as port:
        server.create_project()
        token = server.workspace("bench")

        @contextmanager
        def mount(cache: Path) -> Iterator[Path]:
            point = hub.mount(lab, port, token, f"delegate,cache_dir={cache},cache_size=1G" if is_delegated else "")
            yield point
            hub.unmount(lab, point)

        yield mount


def delegated(lab: Lab, round_trip_ms: int) -> AbstractContextManager[Mount]:
    return branch(lab, round_trip_ms, is_delegated=True)


def require(*programs: str) -> None:
    for program in programs:
        if shutil.which(program) is None:
            raise Failure(f"{program} is missing: install it, or leave this column out with --only")


@contextmanager
def mount_peer(lab: Lab, point: Path, *words: Word) -> Iterator[Path]:
    # `nexus-fuse mount` gives its daemon the same setting.
    with daemon(lab.directory() / "log", lambda: os.path.ismount(point), "env", "GLIBC_TUNABLES=glibc.pthread.rseq=0", *words) as process:
        yield point
        run("umount", point)
        process.wait(60)


@contextmanager
def sshfs(lab: Lab, round_trip_ms: int) -> Iterator[Mount]:
    """sshfs with its default options, and an sshd that accepts one new key."""
    require("sshfs", "sshd", "ssh-keygen")
    home = lab.directory()
    files = lab.directory()
    key = home / "key"
    far = free_port()
    run("ssh-keygen", "-qt", "ed25519", "-N", "", "-f", key)
    Path("/run/sshd").mkdir(exist_ok=True)
    settings = [f"ListenAddress=127.0.0.1:{far}", f"AuthorizedKeysFile={key}.pub", "PidFile=none", "StrictModes=no"]
    settings += ["PasswordAuthentication=no", "Subsystem=sftp internal-sftp"]
    sshd = [str(shutil.which("sshd")), "-D", "-e", "-f", "/dev/null", "-h", str(key), *(f"-o{setting}" for setting in settings)]
    with daemon(home / "log", "Server listening", *sshd), link(lab, far, round_trip_ms) as port:

        def mount(_cache: Path) -> AbstractContextManager[Path]:
            point = lab.directory()
            options = f"IdentityFile={key},UserKnownHostsFile={home}/hosts,StrictHostKeyChecking=accept-new,port={port}"
            return mount_peer(lab, point, "sshfs", f"root@127.0.0.1:{files}", point, "-f", "-F", "/dev/null", "-o", options)

        yield mount


@contextmanager
def juicefs(lab: Lab, round_trip_ms: int) -> Iterator[Mount]:
    """JuiceFS with its default options. Redis and the S3 server are both behind the link."""
    require("juicefs", "redis-server", "nexus-s3-server")
    home = lab.directory()
    (home / "s3/bucket").mkdir(parents=True)
    with ExitStack() as stack:
        redis = free_port()
        flags = ["--bind", "127.0.0.1", "--port", str(redis), "--appendonly", "yes", "--dir", str(home)]
        stack.enter_context(daemon(home / "redis.log", "Ready to accept", "redis-server", *flags))
        s3 = free_port()
        stack.enter_context(daemon(home / "s3.log", "listening", "nexus-s3-server", str(s3), home / "s3", "0"))
        metadata = f"redis://127.0.0.1:{stack.enter_context(link(lab, redis, round_trip_ms))}/1"
        bucket = f"http://127.0.0.1:{stack.enter_context(link(lab, s3, round_trip_ms))}/bucket"
        run("juicefs", "format", "--storage", "s3", "--bucket", bucket, "--access-key", S3_KEY, "--secret-key", S3_KEY, metadata, "bench")

        def mount(cache: Path) -> AbstractContextManager[Path]:
            point = lab.directory()
            return mount_peer(lab, point, "juicefs", "mount", "--no-usage-report", "--cache-dir", cache, metadata, point)

        yield mount
