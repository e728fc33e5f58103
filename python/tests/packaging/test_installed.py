"""What `pip install` of the wheel has put into this environment."""

import importlib.metadata
import importlib.resources
import re
import subprocess
import sys
from pathlib import Path

import nexusfs

PROGRAM = Path(sys.executable).with_name("nexus-fuse")


def test_the_command_is_the_native_program_of_the_same_version():
    with PROGRAM.open("rb") as program:
        assert program.read(4) == b"\x7fELF"
    assert subprocess.check_output([PROGRAM, "--version"], text=True).split() == ["nexus-fuse", nexusfs.__version__]
    assert Path(nexusfs.__file__).is_relative_to(sys.prefix)


def test_the_wheel_is_for_python_3_10_and_glibc_2_34():
    tag = re.search(
        r"Tag: cp310-abi3-manylinux_2_(\d+)_", importlib.metadata.distribution("nexusfs").read_text("WHEEL")
    )
    assert int(tag[1]) <= 34


def test_importing_needs_no_other_package():
    program = "import sys; sys.path.insert(0, sys.argv[1]); import nexusfs; print(nexusfs.__version__)"
    output = subprocess.check_output([sys.executable, "-ISc", program, Path(nexusfs.__file__).parents[1]], text=True)
    assert output.strip() == nexusfs.__version__


def test_the_stub_agrees_with_the_native_module(tmp_path):
    assert (importlib.resources.files("nexusfs") / "py.typed").is_file()
    subprocess.run([sys.executable, "-m", "mypy.stubtest", "nexusfs._native"], cwd=tmp_path, check=True)
