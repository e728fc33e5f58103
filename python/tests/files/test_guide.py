"""Runs the examples of the guide, and compares their output with the guide's."""

import os
import re
import subprocess
import sys
from pathlib import Path

GUIDE = Path(__file__).parents[3] / "docs/guide/python.md"


def blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```$", GUIDE.read_text(encoding="utf-8"), re.DOTALL | re.MULTILINE)


def test_the_examples_print_what_the_guide_shows(own_server, tmp_path):
    program = "\n".join(blocks("python")).replace("hub:7421", own_server.address).replace("/srv/", f"{tmp_path}/")
    environment = {**os.environ, "NEXUS_TOKEN": own_server.token}
    output = subprocess.check_output([sys.executable, "-c", program], env=environment, cwd=tmp_path, text=True)
    assert output == "".join(blocks("text")) != ""
