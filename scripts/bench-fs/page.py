"""`scripts/bench --page [SECTION...]`: runs sections of the benchmark, and writes their tables into docs/performance.md.

A section is one run of the benchmark. Its tables are a selection of the cells in that run's Markdown report. The
README's table repeats a few of the page's cells.
"""

import datetime
import functools
import hashlib
import itertools
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

from page_tables import HEADLINES, SECTIONS, Headline, Table

PAGE = Path("docs/performance.md")
README = Path("README.md")
TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or "target")
# A section that takes longer is stopped, so that the others still run.
TIME_LIMIT_S = 2400
# The README does not quote a figure that varies by more.
MAX_HEADLINE_SPREAD_PERCENT = 25
# A marker is followed by the stamp of the run that has filled it: the build and machine, and the date.
BLOCK = re.compile(r"<!-- bench (?P<name>[\w-]+)(?:: (?P<build>.*); (?P<date>\S+))? -->\n(?P<body>(?s:.*?))<!-- end -->")
OTHER_BUILD = "*From another build or machine: "

# A report's cells, by row and column. A fact is a row with the column "fact", and "peak" and "after" if it states memory.
Cells = dict[str, dict[str, str]]


class UnusableFigure(Exception):
    """A figure is missing, is too noisy to be quoted, or has no place in its file."""


def parse(report: str) -> Cells:
    """Reads the facts and all tables of a Markdown report.

    A row is also known as "TABLE'S TITLE: ROW". Where tables have the same cell, the plain name is the first one's.
    """
    cells: Cells = {}
    title = ""
    header: list[str] = []
    for line, following in itertools.pairwise([*report.splitlines(), ""]):
        if line.startswith("- "):
            what, _, fact = line[2:].partition(": ")
            cells[what] = {"fact": fact}
            if peak := re.search(r"peak (?:memory )?(\d+ MiB)", fact):
                cells[what]["peak"] = peak[1]
            if after := re.search(r"(\d+ MiB) after", fact):
                cells[what]["after"] = after[1]
        elif line.startswith("| "):
            name, *values = (cell.strip().removesuffix(" ±0%") for cell in line[1:-1].split("|"))
            if following.startswith("|-"):
                title, header = name, values
            else:
                row = {column: value for column, value in zip(header, values) if value not in ("", "-")}
                cells[name] = row | cells.get(name, {})
                cells[f"{title}: {name}"] = row
    return cells


def figure(cells: Cells, row: str, column: str) -> str:
    """Returns a cell, with a long time in seconds, and without a verdict or digits that are only noise."""
    if column not in cells.get(row, {}):
        raise UnusableFigure(f"there is no figure for {row!r} in the column {column!r}")

    def shorten(found: re.Match[str]) -> str:
        time_ms = float(found[1])
        return f"{time_ms / 1000:.2f} s" if time_ms >= 1000 else f"{time_ms:.0f} ms"

    value = cells[row][column].removesuffix(", met").removesuffix(", NOT MET")
    return re.sub(r"^(\d{2,}\.\d+) ms", shorten, value)


def render(table: Table, cells: Cells) -> str:
    """Formats a table as Markdown."""
    lines = [f"| {' | '.join([table.title, *(column.title for column in table.columns)])} |"]
    lines.append("|---" + "|---:" * len(table.columns) + "|")
    for row in table.rows:
        label, _, name = row.partition("=")
        values = (figure(cells, column.row.format(name or label), column.source) for column in table.columns)
        lines.append(f"| {' | '.join([label, *values])} |")
    return "\n".join(lines)


@functools.cache
def describe_program() -> str:
    """Names the build. The hash tells apart builds of one version."""
    program = TARGET / "release/nexus-fuse"
    version = subprocess.check_output([program, "--version"], text=True).strip()
    return f"{version} (release build {hashlib.sha256(program.read_bytes()).hexdigest()[:8]})"


def describe_build(cells: Cells) -> str:
    """Names the build and the machine."""
    processor, memory, kernel, folder = (cells[what]["fact"] for what in ("processor", "memory", "kernel", "folder"))
    return f"{describe_program()} on {processor}, {memory}, Linux {kernel.split('-')[0]}, {folder.split()[0]}"


def name_builds(page: str) -> str:
    """Names the most common build at the top of the page, and any other one above its tables."""
    measured = [block for block in BLOCK.finditer(page) if block["build"]]
    common = Counter(block["build"] for block in measured).most_common(1)[0][0]
    date = max(block["date"] for block in measured if block["build"] == common)

    def annotate(block: re.Match[str]) -> str:
        marker = block[0].partition("\n")[0]
        body = re.sub(f"\n{re.escape(OTHER_BUILD)}.*\n", "", block["body"])
        if block["name"] == "build":
            body = f"\nMeasured with {common}, on {date}.\n\n"
        elif block["build"] not in (None, common):
            body = f"\n{OTHER_BUILD}{block['build']}, on {block['date']}.*\n{body}"
        return f"{marker}\n{body}<!-- end -->"

    return BLOCK.sub(annotate, page)


def with_block(path: Path, name: str, block: str) -> str:
    """Returns the text of a file, with `block` in the place of its block `name`."""
    text = path.read_text(encoding="utf-8")
    if not any(old["name"] == name for old in BLOCK.finditer(text)):
        raise UnusableFigure(f"{path} has no marker <!-- bench {name} -->")
    return BLOCK.sub(lambda old: block if old["name"] == name else old[0], text)


def write(name: str, cells: Cells) -> None:
    """Replaces a section's tables in the page."""
    parts = [render(table, cells) for table in SECTIONS[name].tables]
    if peers := [cells[peer]["fact"] for peer in ("bindfs", "sshfs", "juicefs") if peer in cells]:
        parts.append(f"Peers: {'; '.join(peers)}.")
    body = "\n\n".join(parts)
    today = datetime.datetime.now(datetime.UTC).date()
    block = f"<!-- bench {name}: {describe_build(cells)}; {today} -->\n\n{body}\n\n<!-- end -->"
    page = with_block(PAGE, name, block)
    PAGE.write_text(name_builds(page), encoding="utf-8")


def quote(cells: Cells, headline: Headline, column: str) -> str:
    """Returns a figure of the page without its spread."""
    median, _, spread = figure(cells, headline.row, column).partition(" ±")
    if spread and int(spread.removesuffix("%")) > MAX_HEADLINE_SPREAD_PERCENT:
        raise UnusableFigure(f"in {headline.section}, {headline.row!r} varies by ±{spread} for {column}; repeat that section")
    return median


def write_headlines() -> None:
    """Replaces the README's table."""
    sections = {block["name"]: parse(block["body"]) for block in BLOCK.finditer(PAGE.read_text(encoding="utf-8"))}
    lines = ["| Where | Workload | Nexus | For comparison |", "|---|---|---:|---|"]
    for headline in HEADLINES:
        cells = sections.get(headline.section, {})
        others = "; ".join(f"{other}: {quote(cells, headline, other)}" for other in headline.others)
        lines.append(f"| {headline.place} | {headline.workload} | {quote(cells, headline, headline.column)} | {others} |")
    block = "\n".join(["<!-- bench headlines -->", "", *lines, "", "<!-- end -->"])
    README.write_text(with_block(README, "headlines", block), encoding="utf-8")


def measure(name: str) -> bool:
    """Runs a section, and writes its tables if it has measured all of their figures. Returns whether it has."""
    report = TARGET / "bench" / f"{name}.md"
    report.parent.mkdir(exist_ok=True)
    report.unlink(missing_ok=True)
    arguments = [*SECTIONS[name].arguments.split(), "--markdown", str(report)]
    started = time.monotonic()
    with subprocess.Popen(["scripts/bench", "--no-build", *arguments]) as bench:
        try:
            bench.wait(TIME_LIMIT_S)
        except subprocess.TimeoutExpired:
            print(f"bench: stopping {name} after {TIME_LIMIT_S} s", file=sys.stderr)
        finally:
            # The benchmark unmounts and removes everything before it exits.
            bench.terminate()
            bench.wait()
    print(f"== {name}: {time.monotonic() - started:.0f} s", file=sys.stderr)
    if not report.exists():
        return False
    cells = parse(report.read_text(encoding="utf-8"))
    if "failed" in cells:
        return False
    try:
        write(name, cells)
    except UnusableFigure as error:
        print(f"bench: {report}: {error}", file=sys.stderr)
        return False
    return True


def main() -> None:
    names = sys.argv[1:] or list(SECTIONS)
    if not SECTIONS.keys() >= set(names):
        sys.exit(f"usage: scripts/bench [--no-build] --page [SECTION...]\nsections: {' '.join(SECTIONS)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        failed = [name for name in names if not measure(name)]
    except KeyboardInterrupt:
        sys.exit("bench: interrupted; the page has the sections that were done")
    if failed:
        sys.exit(f"bench: some sections failed, and keep their tables: repeat them with `scripts/bench --page {' '.join(failed)}`")
    try:
        write_headlines()
    except UnusableFigure as error:
        sys.exit(f"bench: the README keeps its table: {error}")


if __name__ == "__main__":
    main()
