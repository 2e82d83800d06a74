"""Extracts the code of a release from git, so that tests can run it in other processes."""

import shutil
import subprocess
import sys

import pytest
from paths import ROOT

from fedgen.machine.native.library import library


def call(*command, **options):
    done = subprocess.run(command, capture_output=True, check=False, **options)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout


def kernel_sources(code):
    return {path.name: path.read_bytes() for path in code.glob("fedgen/**/native/*.[ch]")}


def extract_code(commit, tmp_path_factory):
    """Return a folder with a commit's packages, with native kernels if the current code has them."""
    git = "git", "-C", ROOT
    if not shutil.which("git") or subprocess.run([*git, "cat-file", "-e", commit], capture_output=True).returncode:
        pytest.skip(f"needs git and the commit {commit[:8]}; in a shallow clone, run `git fetch --unshallow`")
    code = tmp_path_factory.mktemp("code")
    call("tar", "-x", "-C", code, input=call(*git, "archive", commit, "fedgen", "clients", "server", "setup.py"))
    if library() is not None:
        if kernel_sources(code) == kernel_sources(ROOT):
            for path in ROOT.glob("fedgen/machine/native/*.so"):
                shutil.copy(path, next(code.glob("fedgen/**/native")))
        else:
            call(sys.executable, "setup.py", "build_ext", "--build-lib", code, cwd=code)
    return code
