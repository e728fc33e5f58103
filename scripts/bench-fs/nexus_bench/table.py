"""Collects figures, and formats them as Markdown."""

import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager


class Table:
    """The figures of workloads (rows) on subjects (columns). Both appear in the order of their first use."""

    def __init__(self, title: str) -> None:
        self.title = title
        self.samples: dict[tuple[str, str], list[float]] = {}
        self.units: dict[tuple[str, str], str] = {}

    @contextmanager
    def time(self, row: str, column: str, amount: int = 0, unit: str = "") -> Iterator[None]:
        """Adds the time of the block, or with an amount its rate."""
        started = time.perf_counter()
        yield
        seconds = time.perf_counter() - started
        if amount:
            self.add(row, column, amount / seconds, f"{unit}/s")
        else:
            self.add(row, column, seconds)

    def add(self, row: str, column: str, value: float, unit: str = "s") -> None:
        self.samples.setdefault((row, column), []).append(value)
        self.units[row, column] = unit
        print(f"  {row}, {column}: {show(value, unit)}", file=sys.stderr)

    def median(self, row: str, column: str) -> float:
        return statistics.median(self.samples[row, column])

    def add_ratios(self, own: str, baseline: str) -> None:
        """Adds a column that divides one by another."""
        for row, column in list(self.samples):
            if column == baseline:
                self.add(row, f"{own}/{baseline}", self.median(row, own) / self.median(row, baseline), "")

    def cell(self, row: str, column: str) -> str:
        samples = self.samples.get((row, column))
        if not samples:
            return "-"
        median = self.median(row, column)
        spread = f" ±{(max(samples) - min(samples)) / 2 / median:.0%}" if len(samples) > 1 else ""
        return show(median, self.units[row, column]) + spread

    def markdown(self) -> str:
        columns = list(dict.fromkeys(column for _, column in self.samples))
        lines = [f"| {' | '.join([self.title, *columns])} |", f"|---|{'---:|' * len(columns)}"]
        for row in dict.fromkeys(row for row, _ in self.samples):
            lines.append(f"| {' | '.join([row, *(self.cell(row, column) for column in columns)])} |")
        return "\n".join(lines)


def show(value: float, unit: str) -> str:
    if unit == "s" and value < 1:
        return show(value * 1000, "ms")
    number = f"{value:,.0f}" if value >= 20 else f"{value:.1f}" if value >= 1 else f"{value:.2f}"
    return f"{number} {unit}".strip()
