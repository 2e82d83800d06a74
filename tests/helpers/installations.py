"""Builds fedgen from a copy of its sources, and installs it into environments of its own."""

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from paths import ROOT

FOLDERS = ("fedgen", "clients", "server")


def call(*command: str | Path, cwd: Path, **variables: str) -> str:
    """Standard output of a command that must exit with 0, and that no variable leads back to the repository."""
    environment = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "RAY_ADDRESS")}
    done = subprocess.run(command, cwd=cwd, env=environment | variables, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, f"{command} exits with {done.returncode}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def copy_sources(copy: Path) -> Path:
    """Copy what a build needs: setuptools leaves a build/ folder behind, and takes stale files from one."""
    for name in FOLDERS:
        shutil.copytree(ROOT / name, copy / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__", "*.so"))
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, copy)
    return copy


def package_files() -> list[str]:
    """List the files that an installation must have, without the compiled kernels."""
    names = [
        path.relative_to(ROOT).as_posix()
        for folder in FOLDERS
        for pattern in ("*.py", "py.typed", "templates/*", "*.npy", "custom/*.json", "settings/*.json")
        for path in (ROOT / folder).rglob(pattern)
    ]
    return sorted(name if name.startswith("fedgen/") else f"fedgen/{name}" for name in names)


def install(*source: str | Path, folder: Path) -> Path:
    """Install fedgen without compiling into folder/venv, which sees our dependencies. Return its site-packages."""
    call(sys.executable, "-m", "venv", "--without-pip", "venv", cwd=folder)
    # A folder named in a .pth file is searched, but its own .pth files, our editable install among them, are not read.
    (site_packages,) = (folder / "venv/lib").glob("python*/site-packages")
    first = {sysconfig.get_path("purelib"), sysconfig.get_path("platlib")}
    first |= {path for path in sys.path if path.endswith("site-packages")}  # `make extras` stacks two
    (site_packages / "first_environment.pth").write_text("\n".join(sorted(first)))
    offline = ("--no-deps", "--no-index", "--no-build-isolation", "--no-cache-dir", "--disable-pip-version-check")
    options = (*offline, "--no-compile", "--ignore-installed")
    call(folder / "venv/bin/python", "-m", "pip", "install", *options, *source, cwd=folder, CC="false")
    return site_packages


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel with kernels, which `build` makes from the sdist beside it."""
    copy = copy_sources(tmp_path_factory.mktemp("build"))
    call(sys.executable, "-m", "build", "--no-isolation", "--outdir", "dist", cwd=copy)
    (built,) = (copy / "dist").glob("*.whl")
    return built
