"""Lets a script export a run by its folder if it still has the module, but no longer the experiment or the result."""

from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Any, cast

from fedgen.custom.object_names import hold_modules_again
from fedgen.errors import SettingError
from fedgen.migrations.stored_toml import stored_tables
from fedgen.server.experiment_file import read_text
from fedgen.server.store.file_names import RESOLVED


def with_given_modules[Command: Callable[..., Any]](command: Command) -> Command:
    """Decorate a command whose first argument is a run, or its folder, to hold that run's modules meanwhile."""

    @wraps(command)
    def call(run: Any, *arguments: Any, **named: Any) -> Any:
        folder = Path(getattr(run, "folder", run))
        with suppress(SettingError):  # which the command reports
            _held_until_return = hold_modules_again(stored_tables(read_text(folder / RESOLVED), RESOLVED))
        return command(run, *arguments, **named)

    return cast(Command, call)
