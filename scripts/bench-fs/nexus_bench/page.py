"""Writes tables between the markers of docs/performance.md, and repeats a few of their cells in the README."""

import hashlib
import os
import re
import time
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

from .agent import WARM_SEARCH, WHOLE
from .developer import CARGO, NPM, PLAIN, STATUS
from .lab import Failure, run
from .volumes import CREATE
from .work import READ, UNTAR, WRITE

PAGE = Path("docs/performance.md")
README = Path("README.md")
# The stamp names the build and the machine that the block's figures come from.
BLOCK = re.compile(r"<!-- bench (?P<name>\w+)(?:: (?P<stamp>.*))? -->\n(?P<body>(?s:.*?))<!-- end -->")


@dataclass(frozen=True)
class Headline:
    where: str
    section: str
    column: str
    rows: list[str]
    peers: list[str]


HEADLINES = [
    Headline("Plain mount", "mount", "Nexus", [CREATE, UNTAR, READ], ["ext4", "JuiceFS"]),
    Headline("Zone of three", "zone", "strong", [UNTAR, WRITE], ["JuiceFS"]),
    Headline("Zone of three with a store", "zone", "With a store", [UNTAR, WRITE], ["JuiceFS"]),
    Headline("Zone of three, 30 ms apart", "distance", "strong", [WRITE], ["JuiceFS"]),
    Headline("Tracked directory", "agent", "run", [WHOLE, WARM_SEARCH], ["ext4", "fuse-overlayfs"]),
    Headline("Tracked directory", "developer", "run", [STATUS, NPM, CARGO], ["ext4"]),
    Headline("With `--plain-builds`", "developer", PLAIN, [NPM, CARGO], ["ext4"]),
]


def describe(program: Path, temporary: Path) -> str:
    """Names the build, the machine and the peers. The hash tells apart builds of one version."""
    build = f"{run(program, '--version').strip()} (build {hashlib.sha256(program.read_bytes()).hexdigest()[:8]})"
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    file_system = run("df", "--output=fstype", temporary).split()[-1]
    machine = f"{os.cpu_count()} x {model[1] if model else os.uname().machine}, {memory_gib:.0f} GiB"
    peers = []
    for peer in ("juicefs", "fuse-overlayfs", "bindfs"):
        version = re.search(rf"{peer}\D*([\d.]+)", run(peer, "--version"))
        peers.append(f"{peer} {version[1]}" if version else peer)
    today = time.strftime("%Y-%m-%d")
    return f"{build} on {machine}, Linux {os.uname().release.split('-')[0]}, {file_system}, on {today}, beside {', '.join(peers)}"


def replace(path: Path, name: str, body: str, stamp: str = "") -> None:
    text = path.read_text()
    for block in BLOCK.finditer(text):
        if block["name"] == name:
            marker = f"{name}: {stamp}" if stamp else name
            path.write_text(f"{text[: block.start()]}<!-- bench {marker} -->\n\n{body.strip()}\n\n<!-- end -->{text[block.end() :]}")
            return
    raise Failure(f"{path} has no marker for {name}")


def cell(tables: str, row: str, column: str) -> str:
    for table in tables.strip().split("\n\n"):
        header, *lines = (line.strip("| ").split(" | ") for line in table.splitlines())
        for line in lines:
            if line[0] == row and column in header:
                return line[header.index(column)]
    raise Failure(f"{PAGE} has no figure for {row!r} in the column {column!r}")


def publish(section: str, tables: str, stamp: str) -> None:
    replace(PAGE, section, tables, stamp)
    measured = {block["name"]: block for block in BLOCK.finditer(PAGE.read_text()) if block["stamp"]}
    builds = defaultdict(list)
    for name, block in measured.items():
        builds[block["stamp"]].append(f"`{name}`")
    mixed = "\n".join(f"- {', '.join(names)}: measured with {build}." for build, names in builds.items())
    replace(PAGE, "build", mixed if len(builds) > 1 else f"Measured with {stamp}.")

    lines = ["| Where | Workload | Nexus | For comparison |", "|---|---|---:|---|"]
    for headline in HEADLINES:
        if headline.section not in measured:
            continue
        body = measured[headline.section]["body"]
        for row in headline.rows:
            peers = "; ".join(f"{peer}: {cell(body, row, peer)}" for peer in headline.peers)
            lines.append(f"| {headline.where} | {row} | {cell(body, row, headline.column)} | {peers} |")
    # The README shows a spread only from 25%, where the median alone would mislead.
    replace(README, "headlines", re.sub(r" ±(1?\d|2[0-4])%", "", "\n".join(lines)))
