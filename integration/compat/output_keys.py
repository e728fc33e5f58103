"""Prints the keys in what a command wrote, with their types, one on a line.

usage: output_keys.py json|values|metrics|tools LABEL < OUTPUT

`values` prints the values of JSON instead, and `tools` takes the reply to MCP's tools/list.
"""

import json
import re
import sys
from collections.abc import Iterator

# The values of these labels differ between runs, and so do the keys of these objects.
VARYING_LABELS = ("volume", "mount", "zone_id", "member_id", "errno", "le")
VARYING_KEYS = (".activity.operations", ".operations.*.errors")


def json_keys(value: object, path: str) -> Iterator[str]:
    yield f"{path} {type(value).__name__}"
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from json_keys(inner, f"{path}.*" if path.endswith(VARYING_KEYS) else f"{path}.{key}")
    elif isinstance(value, list):
        for inner in value:
            yield from json_keys(inner, f"{path}[]")


def json_values(value: object, path: str) -> Iterator[str]:
    if isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from json_values(inner, f"{path}.{key}")
    else:
        yield f"{path} {json.dumps(value)}"


def tool_keys(reply: dict, label: str) -> Iterator[str]:
    for tool in reply["result"]["tools"]:
        name = f"{label} {tool['name']}"
        # One line for all, since a further required argument would break callers.
        yield f"{name} requires {sorted(tool['inputSchema'].get('required', []))}"
        for part in ("inputSchema", "outputSchema", "annotations"):
            lines = json_values(tool.get(part, {}), f"{name} {part}")
            yield from (line for line in lines if not re.search(r"\.(description|title) |Schema\.required\.", line))


def documents(text: str) -> Iterator:
    """The one JSON value in a text, or those on its lines."""
    while text := text.lstrip():
        value, end = json.JSONDecoder().raw_decode(text)
        yield value
        text = text[end:]


def metric_keys(text: str, label: str) -> Iterator[str]:
    for name, kind in re.findall(r"^# TYPE (\S+) (\S+)$", text, re.MULTILINE):
        yield f"{label} {name} {kind}"
    for name, labels in re.findall(r"^(\w+)\{(.*)\} \S+$", text, re.MULTILINE):
        for key, value in re.findall(r'(\w+)="([^"]*)"', labels):
            # Which FUSE operations occur depends on the kernel.
            varies = key in VARYING_LABELS or name.startswith("nexus_operation")
            yield f"{label} {name} {key}" + ("" if varies else f"={value}")


if __name__ == "__main__":
    form, label = sys.argv[1:]
    text = sys.stdin.read()
    if not text:
        sys.exit(f"{label} has printed nothing")
    if form == "metrics":
        keys = metric_keys(text, label)
    elif form == "values":
        keys = json_values(list(documents(text)), label)
    else:
        keys_of = {"json": json_keys, "tools": tool_keys}[form]
        keys = (key for document in documents(text) for key in keys_of(document, label))
    sys.stdout.writelines(key + "\n" for key in keys)
