"""The package keeps the API of its releases. This is among the sandbox's tests because it imports the agent frameworks."""

import runpy
from pathlib import Path

import pytest

COMPAT = Path(__file__).parents[3] / "integration/compat"


@pytest.mark.parametrize("release", ["4ab2dbd9", "b860cc86", "20214b5f"])
def test_every_released_name_parameter_and_default_is_kept(release):
    pytest.importorskip("deepagents", reason="it needs Python 3.11")
    current = set(runpy.run_path(str(COMPAT / "list_python_api.py"))["facts"]())
    recorded = (COMPAT / release / "python-api.txt").read_text().splitlines()
    assert len(recorded) > 500
    assert [fact for fact in recorded if fact not in current] == []
