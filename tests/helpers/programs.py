"""Skip a test if an external program is missing."""

import os
import shutil
import sys
from pathlib import Path

import pytest


def find_programs(*programs: str) -> list[str]:
    """Their paths; they may lie beside Python, as those of packages do."""
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    found = {program: shutil.which(program, path=path) for program in programs}
    for program in [program for program, place in found.items() if place is None]:
        pytest.skip(f"{program} is not installed")
    return [str(place) for place in found.values()]
