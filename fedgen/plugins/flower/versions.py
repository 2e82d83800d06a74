"""The version of flwr whose private names fedgen is tested with, for apps and for sites."""

import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import version

from fedgen.basics.notes import send_to_logger
from fedgen.errors import SettingError

TESTED = (1, 47)
NAME = "flwr {}.{}".format(*TESTED)
INSTALL = "run `pip install 'flwr=={}.{}.*'`".format(*TESTED)

_warned: set[str] = set()


@contextmanager
def importing_flower() -> Iterator[None]:
    """Guard imports of flwr, and warn once if it is newer than the tested version.

    Raises:
        SettingError: flwr is older than the tested version, or is newer and lacks a name that the block needs.
    """
    installed = version("flwr")
    release = tuple(map(int, re.findall(r"\d+", installed)[:2]))
    if release < TESTED:
        raise SettingError(f"flwr {installed} is installed, but fedgen uses the internals of {NAME}; {INSTALL}")
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # flwr's own imports
            yield
    except (ImportError, AttributeError) as error:
        if release == TESTED:
            raise
        raise SettingError(f"flwr {installed} lacks a name that fedgen needs ({error}); {INSTALL}") from error
    if release > TESTED and installed not in _warned:
        _warned.add(installed)
        finding = f"flwr {installed} is installed, and fedgen is tested with {NAME}"
        send_to_logger(f"warning: {finding}; if something fails, {INSTALL}")
