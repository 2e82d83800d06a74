"""What participants seal for each other and sign, so that a server can pass it on and neither read nor change it."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache

from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from fedgen.wire import Malformed

KEY_BYTES = 32
NONCE_BYTES = 12

ALONE = bytes(NONCE_BYTES)
"""Nonce of a key that encrypts one message."""


@dataclass(frozen=True)
class Sealed:
    """body: for all receivers.  keys: the key of it for each, by number.  signature: of body, and what it is about."""

    body: bytes
    keys: Mapping[int, bytes]
    signature: bytes


def seal(
    message: bytes, private: ec.EllipticCurvePrivateKey, receivers: Mapping[int, ec.EllipticCurvePublicKey], about: str
) -> Sealed:
    """about: what the message is, which its receivers know too, so that it cannot stand for another one."""
    key = secrets.token_bytes(KEY_BYTES)
    body = ChaCha20Poly1305(key).encrypt(ALONE, message, about.encode())
    keys = {number: enclosed(key, private, public, f"{about} to {number}") for number, public in receivers.items()}
    return Sealed(body, keys, signed(body, private, about))


def unseal(
    body: bytes,
    key: bytes,
    signature: bytes,
    private: ec.EllipticCurvePrivateKey,
    sender: ec.EllipticCurvePublicKey,
    receiver: int,
    about: str,
) -> bytes:
    """The message. Raises Malformed where it is not of that sender, for this receiver, and about that."""
    check_signed(body, signature, sender, about)
    opened = disclosed(key, private, sender, f"{about} to {receiver}")
    try:
        return ChaCha20Poly1305(opened).decrypt(ALONE, body, about.encode())
    except (InvalidTag, ValueError) as error:
        raise Malformed(BROKEN) from error


BROKEN = "the seal is broken: the message is not of its sender, or not for this peer"


def enclosed(
    secret: bytes, private: ec.EllipticCurvePrivateKey, receiver: ec.EllipticCurvePublicKey, about: str
) -> bytes:
    """A few bytes that only the two of them can write and read.  about: as in `seal`."""
    nonce = secrets.token_bytes(NONCE_BYTES)  # a round that is played again has the same shared key
    return nonce + ChaCha20Poly1305(_shared(private, receiver, about)).encrypt(nonce, secret, None)


def disclosed(
    sealed: bytes, private: ec.EllipticCurvePrivateKey, sender: ec.EllipticCurvePublicKey, about: str
) -> bytes:
    """The inverse. Raises Malformed for anything else."""
    shared = ChaCha20Poly1305(_shared(private, sender, about))
    try:
        return shared.decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], None)
    except (InvalidTag, ValueError) as error:
        raise Malformed(BROKEN) from error


def signed(body: bytes, private: ec.EllipticCurvePrivateKey, about: str) -> bytes:
    """The signature."""
    return private.sign(_digest(body, about), ec.ECDSA(hashes.SHA384()))


def check_signed(body: bytes, signature: bytes, sender: ec.EllipticCurvePublicKey, about: str) -> None:
    """Raises Malformed where that participant has not signed it."""
    try:
        sender.verify(signature, _digest(body, about), ec.ECDSA(hashes.SHA384()))
    except InvalidSignature as error:
        raise Malformed(BROKEN) from error


def derived_key(secret: bytes, about: str) -> bytes:
    """A key of `KEY_BYTES` for one purpose."""
    return HKDF(hashes.SHA256(), KEY_BYTES, salt=None, info=about.encode()).derive(secret)


def _shared(private: ec.EllipticCurvePrivateKey, public: ec.EllipticCurvePublicKey, about: str) -> bytes:
    return derived_key(_exchanged(private, public.public_numbers()), about)


@lru_cache(maxsize=4096)  # a secure sum needs that with every other participant twice
def _exchanged(private: ec.EllipticCurvePrivateKey, public: ec.EllipticCurvePublicNumbers) -> bytes:
    return private.exchange(ec.ECDH(), public.public_key())


def _digest(body: bytes, about: str) -> bytes:
    return hashlib.sha256(about.encode() + b"\0" + hashlib.sha256(body).digest()).digest()
