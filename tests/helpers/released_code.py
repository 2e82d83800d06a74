"""Extracts the code of a release from git, so that tests can run it in other processes."""

import json
import os
import shutil
import subprocess
import sys

import pytest
from paths import HELPERS, ROOT

from fedgen.machine.native.library import library

RELEASE = "f1afe0840c6712e7d6f87c820d6f4aac4b37226b"
"""The last release, 0.12.0."""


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


def study_script(folder, *options):
    """Write a user's script with a study. Return a function that runs it with some code, and gives its runs' ids."""
    shutil.copy(HELPERS / "held_objects_study.py", folder / "main.py")
    (folder / "helpers.py").write_text("def clip(values, limit):\n    return values.clamp(-limit, limit)\n")
    (folder / "scale.txt").write_text("0.5")

    def run_ids(code, *arguments):
        environment = os.environ | {"PYTHONPATH": str(code), "OMP_NUM_THREADS": "1", "LAB_SCALE": "2"}
        return set(json.loads(call(sys.executable, "main.py", *options, *arguments, cwd=folder, env=environment)))

    return run_ids
