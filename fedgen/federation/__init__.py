"""Builds the data, the model, the components and the participants from an experiment, in every process.

Read `components.py` first, then `federation.py`. They resolve the settings (`defaults/`), divide the samples (`data/`),
build the model (`model/`), try it (`trials/`), and build the method around it (`setup/`). `notes/` has the warnings.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from fedgen.federation.federation import Federation as Federation


def __getattr__(name: str) -> Any:  # which loads all parts; most modules here need none
    if name == "Federation":
        from fedgen.federation.federation import Federation

        return Federation
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
