"""Lets commands read a GPU run on the host, although its custom model may name a GPU."""

import re
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Any, cast

from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.errors import SettingError
from fedgen.files.keys import get
from fedgen.machine.device import has_gpu
from fedgen.migrations.stored_toml import stored_tables
from fedgen.server.experiment_file import read_text
from fedgen.server.store.file_names import RESOLVED

CUSTOM_NAME = re.compile(r"\w:\w")


def gpu_of_custom_model(folder: Path) -> str:
    """Return the name of the GPU on which a run has trained a custom model; "" for other runs and folders."""
    with suppress(SettingError):  # which the command reports
        tables = stored_tables(read_text(folder / RESOLVED), RESOLVED)
        device = str(get(tables, "training.device"))
        if device.startswith("cuda") and CUSTOM_NAME.search(str(tables.get("model"))):
            return device
    return ""


def also_without_gpu[Command: Callable[..., Any]](command: Command) -> Command:
    """Decorate a command whose first argument is a run, or its folder, to use `cuda_as_host` if its GPU is not here."""

    @wraps(command)
    def call(*arguments: Any, **named: Any) -> Any:
        run = arguments[0] if arguments else named.get("run", named.get("folder", ""))
        device = gpu_of_custom_model(Path(getattr(run, "folder", run)))
        with cuda_as_host(bool(device) and not has_gpu(device)):
            return command(*arguments, **named)

    return cast(Command, call)
