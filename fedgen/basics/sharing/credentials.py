"""Recognises credentials, which travel to a cluster only if `runtime.send` names them."""

import os
import pickletools
import re
from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from itertools import pairwise
from pathlib import Path
from types import ModuleType

WHY = "it looks like a credential"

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
URL_WITH_PASSWORD = re.compile(r"(?P<user>://[^/\s:@]*:)(?P<password>[^/\s@]+(@[\w!$%*+.-]+)*)@")
KNOWN_KEY = re.compile(
    r"\b((hf_|gh[pous]_)[A-Za-z0-9-]{16}|(sk-(?!learn)|github_pat_|xox[bp]-|AKIA|AIza)[\w-]{16})[\w-]*"
    r"|(?<=\bBearer )(?=[\w.-]*\d)[\w.+/=-]{12,}|PRIVATE KEY-----((\s|\\n)+[\w+/=]+)*"
)
PRIVATE_KEY = re.compile(rb'PRIVATE KEY( BLOCK)?-----(\s|\\n)+[\w+/]|"private_key"\s*:\s*"[^"]|PuTTY-User-Key-File-\d')

UNAMBIGUOUS = re.compile(
    r"passw|passphrase|credential|(api|access|private|secret)_?key"
    r"|(^|_)(access|api|auth|bearer|bot|gh|github|hf|hub|refresh|session|slack|wandb)_token"
)
"""Names of credentials, whatever they hold. Others, such as `token_mixer` or `trigger_token`, may be options."""

OPTION_VALUE = re.compile(r"\s*(\S{0,7}|[a-z]{1,15}(_[a-z]{1,15})*|[<\[].*[>\]])")
"""A short text, plain words, or a special token of a tokenizer."""

DOTTED_NAME = re.compile(r"[a-z_]{1,24}\d{0,2}([./][a-z_]{0,24}\d{0,2})+")
"""The key of a tensor or a metric, such as "layer4.0.conv1.weight"."""


def in_snake_case(name: str) -> str:
    return re.sub(r"[\W_]+", "_", re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name)).lower()


def is_credential(name: str, value: object) -> bool:
    """Return whether a variable is a credential, by its name and its value.

    >>> [is_credential(name, "x") for name in ("HF_TOKEN", "apiKey", "PAD_TOKEN", "token_mixer", "trigger_token")]
    [True, True, False, False, False]
    """
    if value is None or isinstance(value, int | float | ModuleType) or callable(value):
        return False
    name = in_snake_case(name)
    if UNAMBIGUOUS.search(name) or (AT_THE_END.search(name) and not name.endswith("token")):
        return True
    if isinstance(value, bytes):
        value = value.decode("latin-1")
    if not isinstance(value, str):
        return False
    if name.endswith("_pass") or URL_WITH_PASSWORD.search(value) or KNOWN_KEY.search(value):
        return True
    is_key = len(value) >= SHORTEST_KEY and ENDS_IN_KEY.search(name) and not DOTTED_NAME.fullmatch(value)
    is_long_with_digits = len(value) >= SHORTEST_KEY and re.search(r"\d", value)
    is_suspect = is_key or AT_THE_END.search(name) or (ANYWHERE.search(name) and is_long_with_digits)
    return bool(is_suspect) and not OPTION_VALUE.fullmatch(value)


def may_hold_credential(pickled: bytes) -> bool:
    """Return whether any text in a pickled object is the name or the value of a credential."""
    texts = (argument for _, argument, _ in pickletools.genops(pickled) if isinstance(argument, str))
    return any(is_credential(text, text) or text.lower() == "token" for text in texts)


def values_in_environment(send: Sequence[str]) -> Iterator[bytes]:
    """Yield the credentials among the environment variables that stay here, and are too long to occur by accident."""
    for name, value in os.environ.items():
        is_secret = len(value) >= SHORTEST_SECRET and is_credential(name, value) and not os.path.exists(value)
        if is_secret and not is_requested(name, send):
            yield os.fsencode(value)


def in_command_line(arguments: Iterable[str]) -> dict[str, str]:
    """Return {option: value} of the options that can only be credentials.

    >>> in_command_line(["--hf-token=abcd1234", "--secret", "a canary in the data", "--seeds", "3"])
    {'--hf-token': 'abcd1234'}
    """
    words = [word for each in arguments for word in (each.split("=", 1) if each.startswith("--") else [each])]
    return {
        option: value
        for option, value in pairwise(words)
        if option.startswith("--") and not value.startswith("-") and len(value) >= SHORTEST_SECRET
        if UNAMBIGUOUS.search(in_snake_case(option)) or KNOWN_KEY.match(value)
    }


def is_credential_file(path: Path) -> bool:
    """Return whether a file or folder is named like a credential. The name of a module must end in such a word.

    >>> [is_credential_file(Path(name)) for name in ("client_secret_1.json", "my_secrets.py", "secret_sharing.py")]
    [True, True, False]
    """
    stem = in_snake_case(path.stem)
    if path.suffix in (".py", ""):
        return bool(AT_THE_END.search(stem))
    is_known = path.suffix.lower() in KEY_SUFFIXES or path.name in KNOWN_FILES
    return is_known or bool(ANYWHERE.search(stem) or ENDS_IN_KEY.search(stem))


def is_requested(name: str, patterns: Iterable[str]) -> bool:
    """Return whether `runtime.send` names a variable, or the table of which it is a member."""
    name = _with_dots(name)
    return any(name.startswith(f"{each}.") or fnmatchcase(name, each) for each in map(_with_dots, patterns))


def _with_dots(name: str) -> str:
    return re.sub(r"""\[["']((?:(?!\[["']).)*?)["']\]""", r".\1", name)
