"""fedgen as others install it: into an environment of its own, with the oldest and the newest packages."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from documented import played
from paths import ROOT

README = (ROOT / "README.md").read_text()


def called(*words: str | Path, cwd: Path) -> str:
    """What a command prints that must succeed, and that no variable leads back to the repository."""
    environment = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "RAY_ADDRESS")}
    done = subprocess.run(words, cwd=cwd, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{words}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout


@pytest.fixture
def environment(tmp_path: Path) -> Iterator[Callable[..., Path]]:
    """environment(requirement, *constraints) -> the folder of its programs. Torch is that of constraints.txt."""
    home = tmp_path / "environment"

    def install(requirement: str, *constraints: str) -> Path:
        (torch,) = re.findall(r"^torch==.*$", (ROOT / "constraints.txt").read_text(), re.M)
        (tmp_path / "bounds.txt").write_text("\n".join([*constraints, torch]))
        called(sys.executable, "-m", "venv", home, cwd=tmp_path)
        called(home / "bin/pip", "install", "-q", "--no-compile", "-c", "bounds.txt", torch, requirement, cwd=tmp_path)
        called(home / "bin/pip", "check", cwd=tmp_path)
        return home / "bin"

    yield install
    shutil.rmtree(home, ignore_errors=True)


def package(folder: Path) -> str:
    """The wheel, built from a copy, as setuptools leaves files behind."""
    ignore = shutil.ignore_patterns(".*", "__pycache__", "build", "dist", "runs", "*.egg-info")
    shutil.copytree(ROOT, folder / "copy", symlinks=True, ignore=ignore)
    called(sys.executable, "-m", "build", "--no-isolation", "--outdir", "dist", cwd=folder / "copy")
    (built,) = (folder / "copy/dist").glob("*.whl")
    return str(built)


def oldest() -> list[str]:
    """The lower bound of every package that fedgen names, but torch, of which few builds can be had for long."""
    needed = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    return [each.partition(",")[0].replace(">=", "==") for each in needed if not each.startswith("torch>")]


def follow_the_readme(programs: Path, folder: Path) -> None:
    """Its experiment file on one machine, and its first program."""
    for command in ("init", "run"):
        called(programs / "fedgen", command, "experiment.toml", cwd=folder)
    (python, *_) = re.findall(r"```python\n(.*?)```", README, re.S)
    assert "completed" in called(programs / "python", "-c", python, cwd=folder)


OWN_RAY = """
from fedgen.errors import FedgenError
from fedgen.server.pools.on_ray.ray_cluster import cluster_credentials
from fedgen.server.pools.on_ray.ray_cluster import connect

connection = connect("local", 1)
address = connection.ray.get_runtime_context().gcs_address
try:
    cluster_credentials(address)
except FedgenError as error:
    print(error)
connection.leave()
"""
"""Another process has no token for the Ray that fedgen starts."""


@pytest.mark.release
@pytest.mark.needs("package_index")
@pytest.mark.parametrize("versions", ["oldest", "newest"])
def test_the_commands_of_the_readme_run_where_fedgen_is_installed(
    versions: str, environment: Callable[..., Path], nodes: None, tmp_path: Path
) -> None:
    """The oldest packages with a wheel, the newest with the address of the repository."""
    old = versions == "oldest"
    programs = environment(package(tmp_path), *oldest()) if old else environment(f"git+file://{ROOT}")
    place = called(programs / "python", "-c", "import fedgen; print(fedgen.__file__)", cwd=tmp_path)
    assert Path(place).is_relative_to(programs.parent)
    (tmp_path / "user").mkdir()
    follow_the_readme(programs, tmp_path / "user")
    assert "the cluster requires a token" in called(programs / "python", "-c", OWN_RAY, cwd=tmp_path)
    assert played("docs/howto/clusters.md", programs)["state"] == "completed"


def test_make_names_the_versions_of_python_that_it_can_use(tmp_path: Path) -> None:
    """For 3.15 there are no wheels of Ray."""
    shutil.copy(ROOT / "Makefile", tmp_path)
    for name in ("pyproject.toml", "constraints.txt", "setup.py"):
        (tmp_path / name).touch()
    newer = tmp_path / "python"
    newer.write_text(f'#!/bin/sh\nexec {sys.executable} -c "import sys; sys.version_info = (3, 15, 0); $2"\n')
    newer.chmod(0o755)
    done = subprocess.run(
        ["make", "setup", f"PYTHON={newer}"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.returncode != 0
    assert "fedgen needs Python 3.14" in done.stderr
