"""The package keeps the API of its last release. This is among the sandbox's tests because it imports the agent frameworks."""

import runpy
from pathlib import Path

import pytest

COMPAT = Path(__file__).parents[3] / "integration/compat"


def test_every_released_name_parameter_and_default_is_kept():
    pytest.importorskip("deepagents", reason="it needs Python 3.11")
    current = set(runpy.run_path(str(COMPAT / "list_python_api.py"))["facts"]())
    recorded = (COMPAT / "7b596db3/python-api.txt").read_text().splitlines()
    assert len(recorded) > 500
    assert [fact for fact in recorded if fact not in current] == []
