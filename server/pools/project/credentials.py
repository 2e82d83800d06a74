"""Recognises the names of credentials, which travel to a cluster only if `runtime.send` names them."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

WHY = "it is named like a credential"

SHORTEST_SECRET = 8

WORDS = (
    r"secrets?|passwords?|passwd|passphrase|pwd|credentials?|creds|auth|kubeconfig|service_account|id_(rsa|ecdsa|ed25519)"
    r"|(api|access|private|secret|signing|ssh|license)_?keys?"
    r"|(?<!pad_)(?<!eos_)(?<!bos_)(?<!unk_)(?<!cls_)(?<!sep_)(?<!mask_)token(?!_(ids?|types?|counts?|limit))"
)
ANYWHERE = re.compile(rf"(^|_)({WORDS})(_|$)")
AT_THE_END = re.compile(rf"(^|_)({WORDS})$")
KEY_SUFFIXES = {".env", ".jks", ".kdbx", ".key", ".keytab", ".p12", ".pem", ".pfx", ".ppk"}
URL_WITH_PASSWORD = re.compile(r"://[^/\s:@]*:[^/\s@]+@")


def _in_snake_case(name: str) -> str:
    return re.sub(r"[\W_]+", "_", re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name)).lower()


def is_credential(name: str, value: object) -> bool:
    """Return whether a variable holds text, and is named like a credential or has a URL with a password.

    >>> [is_credential(name, "x") for name in ("HF_TOKEN", "apiKey", "PAD_TOKEN", "TOKENIZER", "MAX_TOKENS")]
    [True, True, False, False, False]
    """
    if value is None or isinstance(value, int | float) or callable(value):
        return False
    return bool(ANYWHERE.search(_in_snake_case(name)) or (isinstance(value, str) and URL_WITH_PASSWORD.search(value)))


def is_credential_variable(name: str, value: str) -> bool:
    """Like `is_credential` for the environment, where any name that ends in KEY is one."""
    return is_credential(name, value) or name.upper().endswith("_KEY")


def values_in_environment(send: Sequence[str]) -> Iterator[bytes]:
    """Yield the credentials among the environment variables that stay here, and are too long to occur by accident."""
    for name, value in os.environ.items():
        is_secret = len(value) >= SHORTEST_SECRET and is_credential_variable(name, value) and not os.path.exists(value)
        if is_secret and not is_requested(name, send):
            yield os.fsencode(value)


def is_credential_file(path: Path) -> bool:
    """Return whether a file or folder is named like a credential. The name of a module must end in such a word.

    >>> [is_credential_file(Path(name)) for name in ("client_secret_1.json", "my_secrets.py", "secret_sharing.py")]
    [True, True, False]
    """
    pattern = AT_THE_END if path.suffix in (".py", "") else ANYWHERE
    return path.suffix.lower() in KEY_SUFFIXES or bool(pattern.search(_in_snake_case(path.stem)))


def is_requested(name: str, patterns: Iterable[str]) -> bool:
    """Return whether `runtime.send` names a variable, or the table of which it is a member."""
    return any(
        name.startswith((f"{each}.", f"{each}[")) or name == each or fnmatchcase(name, each) for each in patterns
    )
