"""Damages each file of a data directory in turn (I28).

Usage: FORMATS=TEXT python3 records.py volume|private, where TEXT is that of docs/internals/formats.md.

While a file is unreadable or holds garbage, the daemon starts and does what would delete or replace data. Some command must
name the file, and nothing may change it. Once all are put back, everything must be there.
"""

import os
import re
import subprocess
import sys
from abc import ABC, abstractmethod
from pathlib import Path

GARBAGE = b"\xffnot a record\n" * 9
# These only save work or report progress, so the daemon may start them afresh.
DERIVED = re.compile(
    r"scrub\..*|backup(\.(time|sums|blobs|history|findings|keys))?|mount\.settings|rescue/.*|cache.*"
    r"|.*reserve|reserved.*|log/.*spare.*|zones/N/(disclosed|late-text)"
)
# These are not read at a start: content, logs, locks, and empty markers. They must only stay as they are.
UNREAD = re.compile(
    r"(.*/)?(blobs|files|frozen|staged|diverged|mirror|staging|zone-cache|zone-scratch)(/.*)?|.*/pack-.*"
    r"|repair\.log|.*before-repair.*|zones/(audit\.log|last|N/.*-checked)|runs/N/intent"
)
SKIPPED = re.compile(r"LOCK|control\.sock|daemon\.log")


def shell(script: str, must_succeed: bool = True) -> str:
    flags = "-ec" if must_succeed else "-c"
    ended = subprocess.run(["bash", flags, script], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    output = ended.stdout.decode(errors="replace")
    assert ended.returncode == 0 or not must_succeed, f"{script}\n{output}"
    assert "panicked" not in output, output
    return output


class Site(ABC):
    """A data directory with some of everything in it."""

    data: Path
    heading: str

    @abstractmethod
    def work(self) -> str:
        """Starts the daemon, uses it and stops it. Returns what the commands have printed."""

    @abstractmethod
    def verify(self) -> None:
        """Fails if anything is lost."""


class Volume(Site):
    data = Path.home() / "data"
    heading = "## The data directory"

    def __init__(self) -> None:
        shell("""
            mkdir v; nexus-fuse mount v --data ./data --store "file://$PWD/store" --listen 127.0.0.1:0
            mkdir v/dir v/far v/zone
            nexus-fuse store add far "file://$PWD/far" --mount ./v; nexus-fuse place v/far far
            for dir in dir far zone; do echo $dir >v/$dir/file; done
            nexus-fuse share v/zone
            nexus-fuse user add alice --mount ./v
            nexus-fuse branch create v/dir work --at ./branch; echo branch >branch/file; nexus-fuse umount branch
            nexus-fuse branch set work --ttl 1h --mount ./v
            nexus-fuse flush v; nexus-fuse umount v
            cd data/branch-notes/*; touch creator open-files client-ids; printf 0 >used
        """)

    def work(self) -> str:
        script = """
            nexus-fuse mount v --data ./data || exit
            cat v/*/file; touch v/zone; nexus-fuse gc v; nexus-fuse flush v; nexus-fuse status v
            for command in 'branch ls' 'diff work' 'user ls'; do nexus-fuse $command --mount ./v; done
            nexus-fuse umount v
        """
        return shell(script, must_succeed=False)

    def verify(self) -> None:
        shell("""
            rm -rf data/cache*; nexus-fuse mount v --data ./data; trap 'nexus-fuse umount v' EXIT
            for dir in dir far zone; do grep -x $dir v/$dir/file; done
            nexus-fuse diff work --mount ./v | grep -x +branch
            nexus-fuse user ls --mount ./v | grep alice
            nexus-fuse fsck --deep v
        """)


class Private(Site):
    data = Path.home() / ".local/state/nexus/.private/volume"
    heading = "### Runs"

    def __init__(self) -> None:
        shell("""
            cd src/app
            nexus-fuse run --preset shell -- sh -c 'rm README build/out; echo hook >.git/hooks/pre-commit'
            nexus-fuse run --project . --branch work --frozen -- sh -c 'echo branch >new; rm src/auth.rs'
            nexus-fuse runs --expire-above 1G; stop_private_daemon
        """)

    def work(self) -> str:
        script = """
            cd src/app
            nexus-fuse run --preset shell -- true; nexus-fuse diff work
            nexus-fuse runs; nexus-fuse branch ls; nexus-fuse timeline --run 1 --step 1
            nexus-fuse undo --run 1 --dry-run; nexus-fuse status "$private"; stop_private_daemon
        """
        return shell(script, must_succeed=False)

    def verify(self) -> None:
        shell("""
            cd src/app
            nexus-fuse diff --held --run 1 | grep -F +hook
            nexus-fuse undo --run 1; grep -x hello README
            nexus-fuse merge work; grep -x branch new; test ! -e src/auth.rs; stop_private_daemon
        """)


def documented(heading: str) -> list[str]:
    """The paths in the first column of a section's table."""
    section = os.environ["FORMATS"].split(heading + "\n")[1].split("\n#")[0]
    paths = []
    for row in re.findall(r"^\| (`.*?) \|", section, re.MULTILINE):
        first, *others = re.findall(r"`(.*?)`", row)
        owner = re.match(r"\w+/<\w+>/", first)
        paths += [first, *((owner[0] if owner else "") + other for other in others)]
    return paths


def kind_of(name: str) -> str:
    return re.sub(r"[0-9a-f]{16,}|\d+", "N", name)


def one_of_each_kind(site: Site) -> list[str]:
    """The files to damage. A documented one that the site lacks has to be created."""
    found: dict[str, str] = {}
    for path in documented(site.heading):
        pattern = re.sub(r"<.*?>", "*", path) + ("**/*" if path.endswith("/") else "")
        names = sorted(str(file.relative_to(site.data)) for file in site.data.glob(pattern) if file.is_file())
        if not names and not path.endswith("/"):
            names = [re.sub(r"<.*?>|\*", "1", path)]
        for name in names:
            found.setdefault(kind_of(name), name)
    return [name for name in found.values() if not SKIPPED.fullmatch(name)]


def damage(site: Site, names: list[str], is_garbage: bool) -> list[str]:
    """Has the site work while these files are damaged. Returns what it has done wrong."""
    damaged = {}
    for name in names:
        path = site.data / name
        path.parent.mkdir(parents=True, exist_ok=True)
        original = path.read_bytes() if path.exists() else None
        damaged[name] = original
        path.write_bytes(GARBAGE if is_garbage or original is None else original)
        path.chmod(0o600 if is_garbage else 0)
    said = site.work()
    faults = []
    for name, original in damaged.items():
        path = site.data / name
        is_untouched = path.exists() and (path.read_bytes() == GARBAGE if is_garbage else not os.access(path, os.R_OK))
        if is_untouched and original is None:
            path.unlink()
        elif is_untouched and original is not None:
            path.chmod(0o600)
            path.write_bytes(original)
        if DERIVED.fullmatch(kind_of(name)):
            continue
        state = "garbage" if is_garbage else "unreadable"
        if not is_untouched:
            faults.append(f"{name} was replaced or deleted while it was {state}")
        if not UNREAD.fullmatch(kind_of(name)) and not is_reported(path, said):
            faults.append(f"no command said that {name} was {state}:\n{said}")
    return faults


def is_reported(path: Path, said: str) -> bool:
    """Whether the output names a file, or the WAL, blob or zone that it belongs to."""
    if path.parent.name == "log" and f"WAL in {path.parent}" in said:
        return True
    if path.parent.name == "sums" and path.stem in said:
        return True
    if path.parent.parent.name == "zones" and "can't be opened" in said:
        return True
    return f"{path.parent.name}/{path.name}" in said or f" {path.name} " in said or f" {path.name}:" in said


def main() -> None:
    os.chdir(Path.home())
    site = Volume() if sys.argv[1] == "volume" else Private()
    faults = []
    names = one_of_each_kind(site)
    # These stop nothing, so one start covers them all.
    minor = [name for name in names if DERIVED.fullmatch(kind_of(name)) or UNREAD.fullmatch(kind_of(name))]
    for index, group in enumerate([minor, *([name] for name in names if name not in minor)]):
        # With one round, the seed chooses the kind of damage for each file.
        for turn in range(min(int(os.environ["ROUNDS"]), 2)):
            faults += damage(site, group, is_garbage=(int(os.environ["SEED"]) + index + turn) % 2 == 0)
    assert not faults, "\n".join(faults)
    site.verify()


main()
