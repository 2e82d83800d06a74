"""End-to-end encryption and signatures between sites, so that the relaying server can neither read nor alter data."""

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

ZERO_NONCE = bytes(NONCE_BYTES)
"""The nonce for a key that encrypts a single message."""


@dataclass(frozen=True)
class EncryptedMessage:
    """One ciphertext for all receivers, its key wrapped for each, and the signature of ciphertext and context."""

    body: bytes
    keys: Mapping[int, bytes]
    signature: bytes


def encrypt_and_sign(
    message: bytes,
    private: ec.EllipticCurvePrivateKey,
    receivers: Mapping[int, ec.EllipticCurvePublicKey],
    context: str,
) -> EncryptedMessage:
    """Encrypt and sign a message. The `context` is authenticated, which prevents replay elsewhere."""
    key = secrets.token_bytes(KEY_BYTES)
    body = ChaCha20Poly1305(key).encrypt(ZERO_NONCE, message, context.encode())
    keys = {number: wrap_key(key, private, public, f"{context} to {number}") for number, public in receivers.items()}
    return EncryptedMessage(body, keys, sign_message(body, private, context))


def verify_and_decrypt(
    body: bytes,
    key: bytes,
    signature: bytes,
    private: ec.EllipticCurvePrivateKey,
    sender: ec.EllipticCurvePublicKey,
    receiver: int,
    context: str,
) -> bytes:
    """Return the plaintext. Raises Malformed if the sender, the receiver or the context is wrong."""
    verify_signature(body, signature, sender, context)
    message_key = unwrap_key(key, private, sender, f"{context} to {receiver}")
    try:
        return ChaCha20Poly1305(message_key).decrypt(ZERO_NONCE, body, context.encode())
    except (InvalidTag, ValueError) as error:
        raise Malformed(AUTHENTICATION_FAILED) from error


AUTHENTICATION_FAILED = "authentication failed: the message is not from its sender, or not for this peer"


def wrap_key(
    secret: bytes, private: ec.EllipticCurvePrivateKey, receiver: ec.EllipticCurvePublicKey, context: str
) -> bytes:
    """Encrypt a short secret with the ECDH key of sender and receiver in the given `context`."""
    nonce = secrets.token_bytes(NONCE_BYTES)  # a repeated round has the same shared key
    return nonce + ChaCha20Poly1305(_shared_key(private, receiver, context)).encrypt(nonce, secret, None)


def unwrap_key(
    wrapped: bytes, private: ec.EllipticCurvePrivateKey, sender: ec.EllipticCurvePublicKey, context: str
) -> bytes:
    """Decrypt the result of `wrap_key`. Raises Malformed."""
    shared = ChaCha20Poly1305(_shared_key(private, sender, context))
    try:
        return shared.decrypt(wrapped[:NONCE_BYTES], wrapped[NONCE_BYTES:], None)
    except (InvalidTag, ValueError) as error:
        raise Malformed(AUTHENTICATION_FAILED) from error


def sign_message(body: bytes, private: ec.EllipticCurvePrivateKey, context: str) -> bytes:
    """Return the ECDSA signature of a message in the given `context`."""
    return private.sign(_digest(body, context), ec.ECDSA(hashes.SHA384()))


def verify_signature(body: bytes, signature: bytes, sender: ec.EllipticCurvePublicKey, context: str) -> None:
    """Raise Malformed unless the sender has signed this message in this context."""
    try:
        sender.verify(signature, _digest(body, context), ec.ECDSA(hashes.SHA384()))
    except InvalidSignature as error:
        raise Malformed(AUTHENTICATION_FAILED) from error


def derive_key(secret: bytes, context: str) -> bytes:
    """Derive a key of `KEY_BYTES` for one purpose with HKDF."""
    return HKDF(hashes.SHA256(), KEY_BYTES, salt=None, info=context.encode()).derive(secret)


def _shared_key(private: ec.EllipticCurvePrivateKey, public: ec.EllipticCurvePublicKey, context: str) -> bytes:
    return derive_key(_ecdh_secret(private, public.public_numbers()), context)


@lru_cache(maxsize=4096)  # every gossip round repeats the exchange with each neighbour
def _ecdh_secret(private: ec.EllipticCurvePrivateKey, public: ec.EllipticCurvePublicNumbers) -> bytes:
    return private.exchange(ec.ECDH(), public.public_key())


def _digest(body: bytes, context: str) -> bytes:
    return hashlib.sha256(context.encode() + b"\0" + hashlib.sha256(body).digest()).digest()
