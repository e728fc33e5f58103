"""Runs `skill validate` and the reference validator on valid and invalid skills. The argument is the program."""

import json
import subprocess
import sys
from pathlib import Path

from skills_ref import validate

VALID = 0
# For an error about the folder, which has no line.
NO_LINE = -1
HEAD = "---\nname: a\ndescription: b\n"
# A folder's name, its SKILL.md, and the line of the first error.
Example = tuple[str, str | bytes, int]


def named(name: str, line: int, folder: str | None = None) -> Example:
    return folder or name, f"---\nname: {name}\ndescription: b\n---\n", line


def described(value: str, line: int) -> Example:
    return "a", f"---\nname: a\ndescription: {value}\n---\nSteps.\n", line


def extended(fields: str, line: int) -> Example:
    return "a", f"{HEAD}{fields}\n---\n", line


AGREED: list[Example] = [
    *(named(name, VALID) for name in ["pdf-2", "123", "true", "null", "données", "技能", "навык", "٣", "a" * 64, "é" * 64]),
    *(named(name, 2) for name in ["Pdf", "É", "-a", "a-", "a--b", "a_b", "a b", "a.b", "a" * 65, "🙂", "हिंदी", "ǅ"]),
    named("cafe\u0301", VALID, "café"),
    named("café", VALID, "cafe\u0301"),
    named("ﬁle", VALID, "file"),
    named("ﬁ" * 33, 2),
    named("' a '", VALID, "a"),
    named("b", 2, "a"),
    named("''", 2, "a"),
    named("\n  - a", 2, "a"),
    *(
        described(value, VALID)
        for value in [
            *("x" * 1024, "é" * 1024, "1.0", "~", "a:b", "a#b", "a # b: c", "-a", "a [b] {c} &d *e !f", "a - b"),
            *("'a: b'", "'it''s'", '"a\tb"', '"\\u00e9\\n\\ud83d\\ude42"', '"a\nb"', "a\n  b\n\n  c", "\n  a", "a --- b"),
            *("|\n  a: [b]\n  \tc", ">-\n  a\n  b", "|2+ # c\n   a\n", "|-\n  " + "x" * 1024, ">\n  " + "x" * 511 + "\n  " + "x" * 511),
        ]
    ),
    *(
        described(value, 3)
        for value in [
            *("", "' '", "# c", "x" * 1025, "|\n  " + "x" * 1024, "' " + "x" * 1024 + "'", "\n  - a", "\n  a: b"),
            *("Use when: asked", "a:", "- a", "[a]", "{a: b}", "&x a", "*x", "!!str a", "@a", "`a`", "%a", "a\tb", "\ta"),
            *("'a", "'a' b", '"\\q"', '"\\x1"', "| a", "|0\n  a", "a\x1bb", "a\x00", '"a --- b"'),
        ]
    ),
    described("a\n  b: c", 4),
    described("a\nb", 4),
    described("|\n    a\n  b", 5),
    *(
        extended(fields, VALID)
        for fields in [
            *("license: MIT\nallowed-tools: Bash(git:*) Read", "allowed-tools:\n- Read\n- Write", "license:\n  - a: b\n    c: d"),
            *("metadata:\n  version: 1.0\n  deep:\n    a: b", "metadata: text", "metadata:", "compatibility:", "'license' : x"),
            *("compatibility: " + "x" * 500, "\n# comment\n", "? license\n: MIT", "license:\n|\n  x"),
            *("metadata:\n  : a: b", "...", "license:\n  a: b\nmetadata:\n  c: d"),
        ]
    ),
    *(
        extended(fields, 4)
        for fields in [
            *("version: 1", "Name: a", "name: a", "'name': a", "compatibility: " + "x" * 501, "compatibility:\n  - a"),
            *("metadata: {}", "allowed-tools: [Read]", "\tlicense: x", " license: x", "- a", "license:MIT", "%YAML 1.2"),
        ]
    ),
    extended("metadata:\n  a: b\n  a: c", 6),
    extended("metadata:\n    a: b\n  c: d", 6),
    extended("license:\n  a: b\nmetadata:\n    c: d", 6),
    extended("...\nlicense: x", 5),
    extended("metadata:\n  <<: x", 5),
    ("a", HEAD + "---", VALID),
    ("a", HEAD + "---\n---\n\tkey: [\x1b\n", VALID),
    ("a", (HEAD + "---\n").replace("\n", "\r\n"), VALID),
    ("a", (HEAD + "x: y\n---\n").replace("\n", "\r\n"), 4),
    ("a", (HEAD + "---\n").replace("\n", "\r"), VALID),
    ("a", "--- # c\n  name: a\n  description: b\n---\n", VALID),
    *(("a", text, 1) for text in ["", "Steps.\n", HEAD, "\n" + HEAD + "---\n", "---\n---\n", "---\ntext\n---\n", "---\n- a\n---\n"]),
    ("a", "---\nname: a\n---\n", 1),
    ("a", "---\ndescription: b\n---\n", 1),
    ("a", "---\ndescription: a --- b\nname: a\n---\n", 1),
    ("a", (HEAD + "---\né\n").encode("latin-1"), 5),
    ("a", (HEAD + "---\n").encode("utf-16"), 1),
]
# The deliberate differences, which docs/reference/context.md lists.
DIFFERENT: list[Example] = [
    ("a", "\ufeff" + HEAD + "---\n", VALID),
    extended("license: " + "x" * 70_000, 1),
    extended("license:\n" + "- " * 40 + "x", 5),
    extended("<<:\n  license: x", 4),
]


def reference_accepts(folder: Path) -> bool:
    try:
        return not validate(folder)
    except (UnicodeDecodeError, AttributeError):
        # It crashes on text that is not UTF-8, and on control characters.
        return False


def main() -> None:
    examples = [(*example, "SKILL.md", True) for example in AGREED]
    examples += [(*example, "SKILL.md", False) for example in DIFFERENT]
    examples += [("a", HEAD + "---\n", VALID, "skill.md", True), ("a", HEAD + "---\n", NO_LINE, "Skill.md", True)]
    folders = [Path(str(index), example[0]) for index, example in enumerate(examples)]
    for folder, (_, text, _, file, _) in zip(folders, examples, strict=True):
        folder.mkdir(parents=True)
        (folder / file).write_bytes(text.encode() if isinstance(text, str) else text)
    ran = subprocess.run([sys.argv[1], "skill", "validate", "--json", *folders], stdout=subprocess.PIPE, check=False)
    failures = [] if ran.returncode == 1 else [f"the exit status is {ran.returncode}"]
    for folder, (_, text, line, file, agrees), ours in zip(folders, examples, json.loads(ran.stdout), strict=True):
        start = f"{folder} has no" if line == NO_LINE else f"{folder / file}, line {line}: "
        if not (ours["valid"] if line == VALID else "".join(ours["errors"]).startswith(start)):
            failures.append(f"{text[:120]!r}: expected line {line}, got {ours['errors']}")
        if (reference_accepts(folder) == (line == VALID)) != agrees:
            failures.append(f"{text[:120]!r}: the reference has an unexpected verdict")
    sys.exit("\n".join(failures) or None)


main()
