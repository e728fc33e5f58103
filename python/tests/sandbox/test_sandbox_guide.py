"""The examples of the guide print what it says. Those of the frameworks run in the adapters' tests."""

import pytest
from sandbox_support import FRAMEWORKS, examples, run_example

import nexusfs


@pytest.mark.parametrize("heading", [heading for heading in examples() if heading not in FRAMEWORKS])
def test_an_example_prints_its_output(project, heading):
    run_example(heading, nexusfs=nexusfs)
