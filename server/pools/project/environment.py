"""Selects the driver's environment variables that the user's code reads."""

import os
import re
from collections.abc import Iterable, Sequence

from fedgen.basics.sharing import credentials
from fedgen.custom.analysis.job_environment import OF_MACHINE

READS_ENVIRONMENT = re.compile(r"environ|getenv|expandvars")
NAME_IN_TEXT = re.compile(r"""["'$]\{?([A-Za-z_]\w*)""")
INTERPOLATED = re.compile(r"(?:env:\s*|\$\{?)([A-Za-z_]\w*)")


def _describes_machine(name: str, value: str) -> bool:
    if name in ("TEMP", "TMP"):  # or a temperature
        return os.path.isdir(value)
    if name == "RANK":  # or that of an adapter
        return "WORLD_SIZE" in os.environ
    return bool(OF_MACHINE.fullmatch(name))


def read_variables(
    sources: Iterable[str], strings: Iterable[str], send: Sequence[str]
) -> tuple[dict[str, str], dict[str, str]]:
    """Return {name: value} of the variables that travel, and {name: reason} of those that the code reads in vain.

    The code reads the variables whose names, or prefixes such as "LAB_", are among the strings of its `sources`.
    The `strings` of its values and configuration files may name others, also as in "${oc.env:STEP}".
    """
    text = "\n".join(sources)
    words = set(NAME_IN_TEXT.findall(text)) if READS_ENVIRONMENT.search(text) else set[str]()
    words |= {word.upper() for word in words if ".upper()" in text}
    prefixes = tuple(word for word in words if word.endswith("_") and word.isupper())
    for string in strings:
        words.update([string], INTERPOLATED.findall(string))
    sent, left_out = {}, {}
    for name, value in sorted(os.environ.items()):
        is_read = name in words or name.startswith(prefixes)
        if _describes_machine(name, value):
            continue
        if credentials.is_requested(name, send):
            sent[name] = value
        elif is_read and credentials.is_credential(name, value):
            left_out[name] = credentials.WHY
        elif is_read:
            sent[name] = value
    return sent, left_out
