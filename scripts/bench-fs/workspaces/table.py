"""Collects times, and prints them as Markdown."""

import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager


class Table:
    """The times of steps (rows) on subjects (columns). Both appear in the order of their first use."""

    def __init__(self, title: str) -> None:
        self.title = title
        self.samples: dict[tuple[str, str], list[float]] = {}
        self.notes: dict[tuple[str, str], str] = {}

    @contextmanager
    def time(self, row: str, column: str) -> Iterator[None]:
        """Adds the time of the block, if it succeeds."""
        started = time.perf_counter()
        yield
        self.add(row, column, time.perf_counter() - started)

    def add(self, row: str, column: str, seconds: float) -> None:
        self.samples.setdefault((row, column), []).append(seconds)
        print(f"  {row}, {column}: {show(seconds)}", file=sys.stderr)

    def median(self, row: str, column: str) -> float | None:
        samples = self.samples.get((row, column))
        return statistics.median(samples) if samples else None

    def rows(self) -> list[str]:
        return list(dict.fromkeys(row for row, _ in [*self.samples, *self.notes]))

    def compare(self, row: str, title: str, own: float | None, baseline: float | None, limit: float | None) -> None:
        """Puts a ratio into the column `title`, and whether it is within `limit`."""
        if own is not None and baseline is not None:
            self.notes[row, title] = f"{own / baseline:.2f}" + (f", {verdict(own <= baseline * limit)}" if limit else "")

    def cell(self, row: str, column: str) -> str:
        median = self.median(row, column)
        if median is None:
            return self.notes.get((row, column), "-")
        samples = self.samples[row, column]
        return show(median) + (f" ±{(max(samples) - min(samples)) / 2 / median:.0%}" if len(samples) > 1 else "")

    def markdown(self) -> str:
        columns = list(dict.fromkeys(column for _, column in [*self.samples, *self.notes]))
        lines = [f"\n| {' | '.join([self.title, *columns])} |", f"|---|{'---:|' * len(columns)}"]
        for row in self.rows():
            lines.append(f"| {' | '.join([row, *(self.cell(row, column) for column in columns)])} |")
        return "\n".join(lines)


def show(seconds: float) -> str:
    return f"{seconds:.2f} s" if seconds >= 1 else f"{seconds * 1000:.1f} ms"


def verdict(is_met: bool) -> str:
    return "met" if is_met else "NOT MET"
