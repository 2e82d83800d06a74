"""`make setup` shows what pip does, with a Python that pretends to install."""

import shutil
import subprocess
import time
from pathlib import Path

import pytest
from paths import ROOT

PYTHON = """#!/bin/sh
if [ "$2" = venv ]; then
  mkdir -p .venv/bin
  printf '#!/bin/sh\\necho Collecting torch\\nsleep 1.5\\nexit %s\\n' "$PIP_ENDS" > .venv/bin/pip
  printf '#!/bin/sh\\nsleep 1\\n' > .venv/bin/python
  chmod +x .venv/bin/pip .venv/bin/python
fi
"""


@pytest.mark.ci
@pytest.mark.release(unless=["1"])
@pytest.mark.parametrize("ends", [0, 1])
def test_make_setup_shows_progress(ends: int, tmp_path: Path) -> None:
    for name in ("Makefile", "pyproject.toml", "constraints.txt", "setup.py"):
        shutil.copy(ROOT / name, tmp_path)
    python = tmp_path / "python"
    python.write_text(PYTHON)
    python.chmod(0o755)
    began = time.monotonic()
    made = subprocess.run(
        ["make", "setup", f"PYTHON={python}", "EVERY=0.4"],
        cwd=tmp_path, capture_output=True, text=True, check=False, env={"PATH": "/usr/bin:/bin", "PIP_ENDS": str(ends)},
    )  # fmt: skip
    assert (made.returncode == 0) == (ends == 0), made.stderr
    assert (tmp_path / ".venv/.fedgen-installed").exists() == (ends == 0)
    progress = [line.partition(" MB; ")[2] for line in made.stdout.splitlines() if " MB; " in line]
    assert progress.count("Collecting torch") >= 2
    assert ("Compiling what is installed" in progress) == (ends == 0)
    assert ("Collecting torch" in made.stderr) == (ends != 0)
    assert time.monotonic() - began < 10, "nothing goes on behind it"


@pytest.mark.parametrize(("installed", "is_pinned"), [("2.11.0+cu126", False), ("2.11.0", True)])
def test_make_keeps_a_build_of_torch_that_the_user_has_chosen(installed: str, is_pinned: bool, tmp_path: Path) -> None:
    for name in ("Makefile", "pyproject.toml", "constraints.txt", "setup.py"):
        shutil.copy(ROOT / name, tmp_path)
    (tmp_path / f".venv/lib/python3.14/site-packages/torch-{installed}.dist-info").mkdir(parents=True)
    (tmp_path / ".venv/bin").mkdir()
    (tmp_path / ".venv/bin/pip").write_text('#!/bin/sh\nuntil [ "$1" = -c ]; do shift; done\ncp "$2" used\n')
    (tmp_path / ".venv/bin/pip").chmod(0o755)
    command = ["make", "setup", "PYTHON=true", "EVERY=0.1"]
    subprocess.run(command, cwd=tmp_path, capture_output=True, check=True, env={"PATH": "/usr/bin:/bin"})
    used = (tmp_path / "used").read_text()
    assert ("\ntorch==" in used, "\nray==" in used) == (is_pinned, True)
