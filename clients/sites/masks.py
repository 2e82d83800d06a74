"""A participant's part in a secure sum: masks that cancel in it, and shares that bring back what those who leave owe.

Source: K. Bonawitz et al., Practical secure aggregation for privacy-preserving machine learning, CCS 2017, figure 4,
with its lines for a server that cheats.  Participants know each other's keys before: its first two rounds are one.
Masks depend on what was asked, as in D. Pasquini et al., Eluding secure aggregation in federated learning via model
inconsistency, CCS 2022.
"""

from __future__ import annotations

import hashlib
import json
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
from Crypto.Protocol.SecretSharing import Shamir
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR
from torch import Tensor

from fedgen.clients.sites.offer import Refused
from fedgen.clients.sites.seals import check_signed, derived_key, disclosed, enclosed, signed
from fedgen.files.toml_json import Json
from fedgen.lazy import lazy_property
from fedgen.wire import Malformed

SEED_BYTES = 16
"""Of what shares can bring back."""

KEY_BYTES = 32

AT_ONCE = 1 << 14
"""Numbers of a mask, which stay in the cache."""


@dataclass(frozen=True)
class Terms:
    """What all know of a sum.

    name: random, with run and round.  members: whom the server asks, by number.  fewest: of them, more than half,
    without whom it is not opened.
    """

    name: str
    members: tuple[int, ...]
    fewest: int


@dataclass(frozen=True)
class Seeds:
    """own: of the mask that hides a participant's numbers from everybody.  pairs: of the masks that it has with each
    other one, which cancel."""

    own: bytes = field(default_factory=lambda: secrets.token_bytes(SEED_BYTES))
    pairs: bytes = field(default_factory=lambda: secrets.token_bytes(SEED_BYTES))

    @property
    def pair_key(self) -> X25519PrivateKey:
        return X25519PrivateKey.from_private_bytes(derived_key(self.pairs, "key of pairs"))

    @property
    def own_check(self) -> str:
        """By which the server sees that the shares of `own` were right."""
        return hashlib.sha256(self.own).hexdigest()


def add_mask(numbers: Tensor, seed: bytes, sign: int = 1) -> Tensor:
    """int64[d], after numbers that are even over all of them were added in place, or taken away."""
    stream = Cipher(AES(derived_key(seed, "mask")), CTR(bytes(16))).encryptor()
    zeros = bytes(8 * AT_ONCE)
    drawn = bytearray(zeros)
    mask = np.frombuffer(drawn, dtype=np.int64)
    whole = numbers.numpy()
    for first in range(0, len(whole), AT_ONCE):
        stream.update_into(zeros, drawn)
        part = whole[first : first + AT_ONCE]
        (np.add if sign > 0 else np.subtract)(part, mask[: len(part)], out=part)
    return numbers


def pair_seed(mine: X25519PrivateKey, other: bytes, request: str) -> bytes:
    """Of the mask that the first of two participants adds, and the second takes away if it was asked alike."""
    return mine.exchange(X25519PublicKey.from_public_bytes(other)) + request.encode()


@dataclass(frozen=True)
class Entrusted:
    """What a participant has told another one: the key of its pairs, and a share of each of its seeds."""

    key: bytes
    own: bytes
    pairs: bytes

    @classmethod
    def of(cls, message: bytes) -> Entrusted:
        return cls(message[:KEY_BYTES], message[KEY_BYTES:-SEED_BYTES], message[-SEED_BYTES:])

    @property
    def message(self) -> bytes:
        return self.key + self.own + self.pairs


@dataclass
class Part:
    """What participant `number` does in a sum.

    Each question has one answer: where the server asks again for others, it gets none.  Methods raise Refused.
    """

    terms: Terms
    number: int
    private: ec.EllipticCurvePrivateKey
    publics: Mapping[int, ec.EllipticCurvePublicKey]
    seeds: Seeds = field(default_factory=Seeds)
    request: str = ""
    masks: tuple[bytes, str, Mapping[int, bytes]] | None = None
    trusted: dict[int, Entrusted] = field(default_factory=dict)
    left: Sequence[int] | None = None
    opened_for: Sequence[int] | None = None

    @lazy_property
    def _shares(self) -> dict[int, Entrusted]:
        """{member: its own}"""
        split = partial(Shamir.split, self.terms.fewest, len(self.terms.members), ssss=False)
        key = self.seeds.pair_key.public_key().public_bytes_raw()
        return {
            member: Entrusted(key, own, pairs)
            for member, (_, own), (_, pairs) in zip(
                self.terms.members, split(self.seeds.own), split(self.seeds.pairs), strict=True
            )
        }

    @lazy_property
    def begun(self) -> dict[str, Json]:
        """What the server gets first, and passes on to the others, who alone can read their part of it."""
        sealed = {
            str(member): enclosed(
                share.message, self.private, self.publics[member], self._letter(self.number, member)
            ).hex()
            for member, share in self._shares.items()
            if member != self.number
        }
        key = self._shares[self.number].key.hex()
        return {"key": key, "check": self.seeds.own_check, "sealed": sealed}

    def _letter(self, sender: int, receiver: int) -> str:
        return f"{self.terms.name} from {sender} to {receiver}"

    def masked(self, numbers: Tensor, mail: Mapping[int, bytes], request: str) -> tuple[Tensor, bytes]:
        """(numbers int64[d] with the masks of all who have begun, the signature under the list of all of them).

        mail: what each other one of them has sealed for this one.  request: a digest of what all of them were sent.
        """
        masks = hashlib.sha256(numbers.contiguous().numpy().data).digest(), request, mail
        if self.masks not in (None, masks):  # the same masks would cancel in the difference of both answers
            raise Refused("it has sent other numbers for this sum, or for others, and they are not masked again")
        if self.number in mail or not {*mail} <= {*self.terms.members} or len(mail) + 1 < self.terms.fewest:
            raise Refused(f"{len(mail) + 1} participants are no sum of {self.terms.fewest} or more")
        try:
            opened = {
                sender: Entrusted.of(
                    disclosed(sealed, self.private, self.publics[sender], self._letter(sender, self.number))
                )
                for sender, sealed in mail.items()
            }
        except Malformed as error:
            raise Refused(str(error)) from error
        self.masks, self.request = masks, request
        self.trusted = {**opened, self.number: self._shares[self.number]}
        sent = add_mask(numbers.clone(), self.seeds.own)
        mine = self.seeds.pair_key
        for other, entrusted in opened.items():
            add_mask(sent, pair_seed(mine, entrusted.key, request), 1 if self.number < other else -1)
        return sent, self._signed(sorted(self.trusted))

    def agreed(self, left: Sequence[int]) -> bytes:
        """The signature under a shorter list, where some have left: one, and no other.

        Two thirds sign a list, so that of all that could be opened no more than one is.
        """
        if self.left is not None and self.left != left:
            raise Refused("it has signed another list of those that are in the sum")
        if [*left] != sorted({*left} & {*self.trusted}) or len(left) < self.terms.fewest:
            raise Refused(f"{[*left]} is no list of {self.terms.fewest} or more of those that have begun")
        if self.number not in left:
            raise Refused("a sum without its numbers is not its own")
        self.left = left
        return self._signed(left)

    def _signed(self, left: Sequence[int]) -> bytes:
        return signed(listed(left, self.request), self.private, self.terms.name)

    def opened(self, left: Sequence[int], signatures: Mapping[int, bytes]) -> dict[str, Json]:
        """Shares of the own masks of those that are in the sum, and of the pairs of those that have gone: never both of
        one participant, and only if as many have signed the same list.  With them its own seed, which they tell too."""
        if not self.trusted or [*left] not in ([*(self.left or ())], sorted(self.trusted)):
            raise Refused("it has not signed that list of those that are in the sum")
        if self.opened_for not in (None, left):
            raise Refused("it has opened the sum of others")
        for signer, signature in signatures.items():
            if signer not in left:
                raise Refused(f"participant {signer} is not in the sum")
            try:
                check_signed(listed(left, self.request), signature, self.publics[signer], self.terms.name)
            except Malformed as error:
                raise Refused(f"participant {signer} has not signed the same list") from error
        if len(signatures) < self.terms.fewest:
            raise Refused(f"{len(signatures)} have signed, and {self.terms.fewest} must")
        self.opened_for = left
        stay = {str(member): self.trusted[member].own.hex() for member in left}
        gone = {str(member): each.pairs.hex() for member, each in self.trusted.items() if member not in left}
        return {"own": stay, "pairs": gone, "seed": self.seeds.own.hex()}


def listed(left: Sequence[int], request: str) -> bytes:
    """As it is signed."""
    return json.dumps([request, *left]).encode()


def brought_back(shares: Mapping[int, bytes], terms: Terms) -> bytes:
    """The seed of shares by the numbers of those who kept them. Raises ValueError for too few, or wrong ones."""
    if len(shares) < terms.fewest:
        raise ValueError(f"{len(shares)} shares of {terms.fewest}")
    known = [(terms.members.index(member) + 1, share) for member, share in sorted(shares.items())]
    return Shamir.combine(known[: terms.fewest], ssss=False)


def without_masks(
    total: Tensor,
    terms: Terms,
    begun: Mapping[int, Mapping[str, Any]],
    left: Sequence[int],
    opened: Mapping[int, Any],
    request: str,
) -> Tensor:
    """int64[d]: the sum of the numbers of those `left`.

    total[d]: of what they sent.  begun, opened: as in `Part`, by participant.  request: as there.

    Raises ValueError where shares are wrong, so that nobody can tell the sum.
    """

    def seed(kind: str, member: int) -> bytes:
        return brought_back({holder: bytes.fromhex(told[kind][str(member)]) for holder, told in opened.items()}, terms)

    total = total.clone()
    for member in left:
        own = bytes.fromhex(opened[member]["seed"]) if member in opened else seed("own", member)
        if Seeds(own, b"").own_check != begun[member]["check"]:
            raise ValueError(f"the shares of participant {member} are wrong")
        add_mask(total, own, -1)
    for member in begun.keys() - {*left}:
        key = Seeds(b"", seed("pairs", member)).pair_key
        if key.public_key().public_bytes_raw().hex() != begun[member]["key"]:
            raise ValueError(f"the shares of participant {member} are wrong")
        for other in left:
            add_mask(total, pair_seed(key, bytes.fromhex(begun[other]["key"]), request), -1 if other < member else 1)
    return total
