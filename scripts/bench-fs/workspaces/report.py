"""Writes a report in the form that page.py reads."""

import os
from pathlib import Path

from .lab import run
from .table import Table


def write_report(path: Path, scratch: Path, tables: list[Table], failures: list[str]) -> None:
    """Writes the machine's facts, the failures and the tables."""
    model = Path("/proc/cpuinfo").read_text().partition("model name")[2].partition("\n")[0].lstrip(" \t:")
    lines = [
        f"- processor: {os.cpu_count()} x {model}",
        f"- memory: {os.sysconf('SC_PHYS_PAGES') * os.sysconf('SC_PAGE_SIZE') / (1 << 30):.1f} GiB",
        f"- kernel: {os.uname().release}",
        f"- folder: {run('findmnt', '--noheadings', '--output', 'FSTYPE', '--target', scratch).split()[0]}",
        *(f"- failed: {failure!r}" for failure in failures),
        *(table.markdown() for table in tables),
    ]
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")
