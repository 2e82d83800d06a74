"""What differs from one job to the next without affecting a result: job ids, hosts and scratch folders.

Array indices, ranks and sizes are not among them, as code derives seeds and shards from those.
"""

import os
import platform
import re
from collections.abc import Iterable

JOB_OR_HOST = r"\w*JOB_?ID|\w*HOSTNAME|HOST|\w*NODE_?(NAME|LIST|FILE)|\w+_(SUBMIT|O)_HOST|MASTER_(ADDR|PORT)"
FOLDER = r"(\w+_)?TMPDIR|(LOCAL_?|SLURM_|JOB_|[LP])?SCRATCH(_?DIR)?|HOME|PWD|\w+_(SUBMIT_DIR|O_WORKDIR)|FEDGEN_DATA_DIR"

TRACKED_RUN = "WANDB_RUN_ID"
SHORTEST_RUN_ID = 8
"""The length of a generated id. A shorter one, such as "3", may equal an array index or an option."""

OF_MACHINE = re.compile(
    r"_|HOME|HOST|HOSTNAME|USER|LOGNAME|SHELL|SHLVL|PWD|OLDPWD|PATH|TERM|DISPLAY|LANG|TZ|TMPDIR|VIRTUAL_ENV"
    r"|(LOCAL|GROUP|NODE)_RANK|(LOCAL_)?WORLD_SIZE|MASTER_(ADDR|PORT)|HF_HOME|HF_\w*CACHE|TORCH_HOME|MPLCONFIGDIR"
    r"|\w+_VISIBLE_DEVICES|\w+_NUM_THREADS|(?i:\w+_proxy)|PYTHON[A-Z]+|CUDA_(HOME|PATH|DEVICE_ORDER)"
    r"|(RAY|FEDGEN|NCCL|GLOO|NVIDIA|SLURM|PBS|OMPI|PMI|KUBERNETES|CONDA|LD|DYLD|XDG|LC|SSH)_\w+"
)
"""The variables that describe a machine or a job. Each node keeps its own."""

MAY_AFFECT_RESULTS = re.compile(
    r"ARRAY|RANK|(PROC|LOCAL|NODE|PMI_)ID|GTIDS|(NODE|TASK)NUM"  # indices
    r"|_SIZE|N(TASKS|PROCS|NODES)|NUM_(TASKS|NODES)|TASKS_PER|PBS_NP"  # their counts
    r"|PYTHONHASHSEED|TF32"
    # These may be options of a script, as USE_PROXY is.
    r"|^LANG$|^FEDGEN_(?!\w+_DIR$)|^LD_(?!LIBRARY_PATH|PRELOAD)|(?i:^(?!(https?|ftp|all|no)_)\w+_proxy$)"
)
"""Finds those of `OF_MACHINE` that still belong to the identity of a run."""

POSSIBLE_FOLDER = r"TEMP|TMP|\w*SCRATCH\w*"
"""The names that stand for a folder only if their value is an absolute path: TEMP may be a temperature."""

TEMPORARY_NAME = re.compile(r"(?<=/)tmp[a-z0-9_]{8}\b")
"""The random names that the module `tempfile` makes."""


def describes_job(name: str) -> bool:
    """Return whether an environment variable describes where a job runs.

    >>> describes_job("SLURM_JOB_ID"), describes_job("SLURM_CPUS_PER_TASK"), describes_job("SLURM_ARRAY_TASK_ID")
    (True, True, False)
    """
    if re.fullmatch(f"{JOB_OR_HOST}|{FOLDER}|{TRACKED_RUN}", name):
        return True
    return bool(OF_MACHINE.fullmatch(name)) and not MAY_AFFECT_RESULTS.search(name)


class JobValues:
    """Replaces this job's id, host and folders by placeholders, so that values of different jobs become equal."""

    def __init__(self, project_folders: Iterable[str], with_tracked_run: bool = False) -> None:
        words = {platform.node()}
        folders = set(project_folders)
        for name, value in os.environ.items():
            is_run_id = with_tracked_run and name == TRACKED_RUN and len(value) >= SHORTEST_RUN_ID
            if is_run_id or re.fullmatch(JOB_OR_HOST, name):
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
