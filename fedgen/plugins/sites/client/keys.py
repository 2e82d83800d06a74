"""The key pairs with which sites authenticate to the server, sign messages and encrypt them for each other."""

import hashlib
import unicodedata
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_ssh_private_key,
    load_ssh_public_key,
)

from fedgen.errors import SettingError

KEY_REMEDY = (
    "restore it from a copy, or write a new pair with `fedgen site init FILE.toml`, under a new name, and send "
    "FILE.pub to the server's administrator"
)


def write_private(path: Path, content: bytes) -> None:
    """Create a file that only its owner can read. Raises FileExistsError."""
    path.touch(0o600, exist_ok=False)
    path.write_bytes(content)


def write_keys(private: Path, public: Path, name: str) -> None:
    """Generate and write the key pair of a site. Raises FileExistsError."""
    key = ec.generate_private_key(ec.SECP384R1())
    write_private(private, key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()))
    public.write_bytes(key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH) + f" {name}\n".encode())


def public_key(path: Path) -> ec.EllipticCurvePublicKey:
    try:
        content = path.read_bytes()
    except OSError as error:
        raise SettingError(f"{path} cannot be read ({error.strerror}); `fedgen site init` writes it") from error
    if b"PRIVATE KEY" in content:
        raise SettingError(f"{path} is the private key, which stays at its site; give NAME.pub")
    try:
        return public_key_of(content)
    except ValueError as error:
        raise SettingError(f"{path} has no public key; `fedgen site init` writes one, as NAME.pub") from error


def public_key_of(content: bytes) -> ec.EllipticCurvePublicKey:
    """Parse an elliptic-curve public key in OpenSSH format. Raises ValueError."""
    try:
        key = load_ssh_public_key(content)
    except UnsupportedAlgorithm as error:
        raise ValueError(str(error)) from error
    if not isinstance(key, ec.EllipticCurvePublicKey):
        raise ValueError("a key of another kind")
    return key


def public_keys_of(names: Sequence[str], keys: Sequence[str]) -> dict[str, ec.EllipticCurvePublicKey]:
    """Parse the public keys of sites into {name: key}. Raises ValueError."""
    return {name: public_key_of(key.encode()) for name, key in zip(names, keys, strict=True)}


def private_key(path: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = load_ssh_private_key(path.read_bytes(), None)
    except (OSError, ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise SettingError(f"{path} has no private key; {KEY_REMEDY}") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise SettingError(f"{path} has a key of another kind; {KEY_REMEDY}")
    return key


def read_certificate(path: Path) -> bytes:
    try:
        certificate = path.read_bytes()
        x509.load_pem_x509_certificate(certificate)
    except (OSError, ValueError) as error:
        raise SettingError(
            f"{path} has no certificate; `fedgen sites init` wrote ca.crt at the server, whose administrator has it"
        ) from error
    return certificate


def fingerprint(key: ec.EllipticCurvePublicKey) -> str:
    """Return the fingerprint that `ssh-keygen -lf NAME.pub` prints, for operators to compare."""
    content = b64decode(key.public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).split()[1])
    return f"SHA256:{b64encode(hashlib.sha256(content).digest()).decode().rstrip('=')}"


def _normalise_name(name: str) -> str:
    """Normalise a name, so that case and Unicode compatibility forms make no difference."""
    return unicodedata.normalize("NFKC", name).casefold().strip()


def key_mismatch(named: Mapping[str, ec.EllipticCurvePublicKey], known: Mapping[str, ec.EllipticCurvePublicKey]) -> str:
    """Compare the keys that the server names with the known ones, and return the first problem or ""."""
    for name, key in named.items():
        matches = (
            [name] if name in known else [other for other in known if _normalise_name(other) == _normalise_name(name)]
        )
        if any(known[other] != key for other in matches):
            return f"the server names another key of {name} than {name}.pub, and could read what is encrypted with it"
    for name, key in named.items():
        if duplicate := next((other for other in named if other != name and named[other] == key), ""):
            return f"the server names one key for {name} and {duplicate}"
    return ""
