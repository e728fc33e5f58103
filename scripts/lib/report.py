"""Reads a JUnit report of nextest. Usage: report.py slowest|failures|names FILE"""

import re
import sys
from xml.etree import ElementTree

SLOWEST_TESTS = 8
OUTPUT_LINES = 15
MAX_LINE_CHARS = 1000
# What the test runner prints around every failure.
BOILERPLATE = re.compile(r"\s*(running 1 test|failures:|test result: .*|note: run with `RUST_BACKTRACE.*|---- .* ----|)$")


def name(test: ElementTree.Element) -> str:
    return f"{test.get('classname')} {test.get('name')}"


def seconds(test: ElementTree.Element) -> float:
    return float(test.get("time", "0"))


def last_lines(test: ElementTree.Element) -> list[str]:
    output = f"{test.findtext('system-out', '')}\n{test.findtext('system-err', '')}"
    lines = [line for line in output.splitlines() if not BOILERPLATE.match(line) and line.strip() != test.get("name")]
    return [shorten(line) for line in lines[-OUTPUT_LINES:]]


def shorten(line: str) -> str:
    """Leaves out the middle, because a quoted log ends with the cause."""
    half = MAX_LINE_CHARS // 2
    return line if len(line) <= MAX_LINE_CHARS else f"{line[:half]} [...] {line[-half:]}"


def main(what: str, path: str) -> None:
    tests = list(ElementTree.parse(path).iter("testcase"))
    if what == "slowest":
        print(f"{len(tests)} tests took {sum(map(seconds, tests)):.0f} s in sum; each time is in {path}")
        for test in sorted(tests, key=seconds, reverse=True)[:SLOWEST_TESTS]:
            print(f"{seconds(test):6.0f} s  {name(test)}")
        return
    for test in tests:
        if test.find("failure") is not None or test.find("error") is not None:
            print(f"FAILED  {name(test)} ({seconds(test):.0f} s)")
            if what == "failures":
                for line in last_lines(test):
                    print(f"    {line}")


if __name__ == "__main__":
    main(*sys.argv[1:])
