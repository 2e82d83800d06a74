"""Recognises the names of credentials, which travel to a cluster only if `runtime.send` names them."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from types import ModuleType

WHY = "it is named like a credential"

SHORTEST_SECRET, SHORTEST_KEY = 8, 16
"""The lengths from which a text is searched for in other values, and from which any KEY is taken for a credential."""

WORDS = (
    r"secrets?|passwords?|passwd|passphrase|pwd|credentials?|creds|auth|authorization|kubeconfig|service_account|id_(rsa|ecdsa|ed25519)"
    r"|(api|access|private|secret|signing|ssh|license)_?keys?"
    r"|(?<!pad_)(?<!eos_)(?<!bos_)(?<!unk_)(?<!cls_)(?<!sep_)(?<!mask_)(?<!to_)token(?!_(to|ids?|types?|counts?|limit))"
)
ANYWHERE = re.compile(rf"(^|_)({WORDS})(_|$)")
AT_THE_END = re.compile(rf"(^|_)({WORDS})$")
ENDS_IN_KEY = re.compile(r"(^|_)keys?$")
KNOWN_FILES = {"kaggle.json", "tokens.json"}
KEY_SUFFIXES = {".env", ".jks", ".kdbx", ".key", ".keytab", ".p12", ".pem", ".pfx", ".ppk"}
URL_WITH_PASSWORD = re.compile(r"://[^/\s:@]*:[^/\s@]+@")


def _in_snake_case(name: str) -> str:
    return re.sub(r"[\W_]+", "_", re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name)).lower()


def is_credential(name: str, value: object) -> bool:
    """Return whether a variable holds text, and is named like a credential or has a URL with a password.

    >>> [is_credential(name, "x") for name in ("HF_TOKEN", "apiKey", "PAD_TOKEN", "TOKENIZER", "MAX_TOKENS")]
    [True, True, False, False, False]
    """
    if value is None or isinstance(value, int | float | ModuleType) or callable(value):
        return False
    name = _in_snake_case(name)
    if not isinstance(value, str):
        return bool(ANYWHERE.search(name))
    is_key = len(value) >= SHORTEST_KEY and ENDS_IN_KEY.search(name)
    return bool(ANYWHERE.search(name) or is_key or name.endswith("_pass") or URL_WITH_PASSWORD.search(value))


def values_in_environment(send: Sequence[str]) -> Iterator[bytes]:
    """Yield the credentials among the environment variables that stay here, and are too long to occur by accident."""
    for name, value in os.environ.items():
        is_secret = len(value) >= SHORTEST_SECRET and is_credential(name, value) and not os.path.exists(value)
        if is_secret and not is_requested(name, send):
            yield os.fsencode(value)


def is_credential_file(path: Path) -> bool:
    """Return whether a file or folder is named like a credential. The name of a module must end in such a word.

    >>> [is_credential_file(Path(name)) for name in ("client_secret_1.json", "my_secrets.py", "secret_sharing.py")]
    [True, True, False]
    """
    stem = _in_snake_case(path.stem)
    if path.suffix in (".py", ""):
        return bool(AT_THE_END.search(stem))
    is_known = path.suffix.lower() in KEY_SUFFIXES or path.name in KNOWN_FILES
    return is_known or bool(ANYWHERE.search(stem) or ENDS_IN_KEY.search(stem))


def is_requested(name: str, patterns: Iterable[str]) -> bool:
    """Return whether `runtime.send` names a variable, or the table of which it is a member."""
    return any(
        name.startswith((f"{each}.", f"{each}[")) or name == each or fnmatchcase(name, each) for each in patterns
    )
