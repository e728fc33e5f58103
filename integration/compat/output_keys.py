"""Prints the keys in what a command wrote, with their types, one on a line.

usage: output_keys.py json|metrics LABEL < OUTPUT
"""

import json
import re
import sys
from collections.abc import Iterator


def json_keys(value: object, path: str) -> Iterator[str]:
    yield f"{path} {type(value).__name__}"
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from json_keys(inner, f"{path}.{key}")
    elif isinstance(value, list):
        for inner in value:
            yield from json_keys(inner, f"{path}[]")


def metric_keys(text: str, label: str) -> Iterator[str]:
    for name, kind in re.findall(r"^# TYPE (\S+) (\S+)$", text, re.MULTILINE):
        yield f"{label} {name} {kind}"
    for name, labels in re.findall(r"^(\w+)\{(.*)\} \S+$", text, re.MULTILINE):
        for key, value in re.findall(r'(\w+)="([^"]*)"', labels):
            yield f"{label} {name} {key}" + ("" if key in ("volume", "mount") else f"={value}")


if __name__ == "__main__":
    form, label = sys.argv[1:]
    keys = json_keys(json.load(sys.stdin), label) if form == "json" else metric_keys(sys.stdin.read(), label)
    sys.stdout.writelines(key + "\n" for key in keys)
