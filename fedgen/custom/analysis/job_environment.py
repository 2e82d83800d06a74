"""What differs from one job to the next without affecting a result: job ids, hosts and scratch folders.

Array indices, ranks and sizes are not among them, as code derives seeds and shards from those.
"""

from __future__ import annotations

import os
import platform
import re
from collections.abc import Iterable

JOB_OR_HOST = r"\w*JOB_?ID|\w*HOSTNAME|HOST|\w*NODE_?(NAME|LIST|FILE)|\w+_(SUBMIT|O)_HOST|MASTER_(ADDR|PORT)"
FOLDER = r"(\w+_)?TMPDIR|(LOCAL_?|SLURM_|JOB_|[LP])?SCRATCH(_?DIR)?|HOME|PWD|\w+_(SUBMIT_DIR|O_WORKDIR)|FEDGEN_DATA_DIR"
PLACEMENT = r"SLURM_(STEP_?ID|TASK_PID|RESTART_COUNT|JOB_(START|END)_TIME)|\w+_VISIBLE_DEVICES"

POSSIBLE_FOLDER = r"TEMP|TMP|\w*SCRATCH\w*"
"""The names that stand for a folder only if their value is an absolute path: TEMP may be a temperature."""

TEMPORARY_NAME = re.compile(r"(?<=/)tmp[a-z0-9_]{8}\b")
"""The random names that the module `tempfile` makes."""


def describes_job(name: str) -> bool:
    """Return whether an environment variable describes where a job runs.

    >>> describes_job("SLURM_JOB_ID"), describes_job("SLURM_ARRAY_TASK_ID")
    (True, False)
    """
    return re.fullmatch(f"{JOB_OR_HOST}|{FOLDER}|{PLACEMENT}", name) is not None


class JobValues:
    """Replaces this job's id, host and folders by placeholders, so that values of different jobs become equal."""

    def __init__(self, project_folders: Iterable[str]) -> None:
        words = {platform.node()}
        folders = set(project_folders)
        for name, value in os.environ.items():
            if re.fullmatch(JOB_OR_HOST, name):
                words.add(value)
            elif re.fullmatch(f"{FOLDER}|{POSSIBLE_FOLDER}", name) and os.path.isabs(value):
                folders.add(os.path.normpath(value))
        self._numbers = {int(word) for word in words if word.isdecimal()}
        self._folders = re.compile(rf"\A({_any_of(folders - {os.sep})})(?=/|\Z)")
        numbers, names = _any_of(map(str, self._numbers)), _any_of(words - {""})
        self._words = re.compile(rf"(?<![A-Za-z0-9])({names})(?![A-Za-z0-9])|(?<![0-9])({numbers})(?![0-9])")

    def replace_in(self, value: str | int) -> str | int:
        if isinstance(value, int):
            return "<job>" if value in self._numbers else value
        text = self._folders.sub("<folder>", value)
        return self._words.sub("<job>", TEMPORARY_NAME.sub("<temporary>", text))


def _any_of(texts: Iterable[str]) -> str:
    """Return a pattern that matches the longest of these texts, or nothing if there are none."""
    return "|".join(map(re.escape, sorted(texts, key=len, reverse=True))) or "(?!)"
