"""The releases that the extras admit, against those that the tests install."""

import importlib.metadata
import re
from pathlib import Path

from packaging.requirements import Requirement
from packaging.version import Version


def test_the_oldest_release_of_each_extra_is_tested():
    pins = "".join((Path(__file__).parents[1] / name).read_text() for name in ("requirements.txt", "versions/oldest.txt"))
    tested = {(name, Version(number)) for name, number in re.findall(r"^([\w-]+)==([\d.]+)", pins, re.MULTILINE)}
    for requirement in map(Requirement, importlib.metadata.requires("nexusfs")):
        (oldest,) = requirement.specifier
        assert (requirement.name, Version(oldest.version)) in tested
