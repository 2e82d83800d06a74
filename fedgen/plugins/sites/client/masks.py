"""Secure aggregation: the five rounds of a participant, and the server's reconstruction of the sum.

Source: K. Bonawitz et al., Practical secure aggregation for privacy-preserving machine learning, CCS 2017, figure 4,
with all steps against an active adversary. U1 to U4 are its sets of participants, and t is its threshold
(`Experiment.min_clients_of`). By its theorem 6.5, the inputs stay private against a malicious server that colludes with
fewer than 2t - n of the n participants. A participant sends its masked input only once per round, and signs only one
list of survivors. The server could otherwise unmask two sums that differ in one participant, and subtract them.

It differs from the figure in four points:
- Signatures, channel keys and pairwise masks are bound to the name of the sum, and masks and the signed list also to
  the request. This prevents the attack of D. Pasquini et al., Eluding secure aggregation in federated learning via
  model inconsistency, CCS 2022. The signed list also has the mask keys of its members.
- A participant shares the seed of its mask key, and not the key itself.
- It decrypts its shares in round 2, not in round 4, and so refuses a forged one before it sends its input.
- It publishes a hash of its self-mask seed, by which the server detects wrong shares.
"""

import hashlib
import json
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np
from Crypto.Protocol.SecretSharing import Shamir
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR
from torch import Tensor

from fedgen.basics.json_types import Json
from fedgen.plugins.sites.client.encryption import ZERO_NONCE, derive_key, sign_message, verify_signature
from fedgen.plugins.sites.client.offer import Refused
from fedgen.wire import Malformed

SEED_BYTES = 16
"""The size of a shared secret, and of each of its shares."""

MASK_CHUNK_SIZE = 1 << 14
"""The number of mask elements that are generated at a time, so that they stay in the cache."""


@dataclass(frozen=True)
class SumParameters:
    """The public parameters of one sum (the paper's Setup), with the n `members` and the `threshold` t.

    `name` identifies the experiment, the run, the round and the attempt.
    """

    name: str
    members: tuple[int, ...]
    threshold: int


@dataclass(frozen=True)
class Seeds:
    """A participant's secrets: `own` is b_u, the self-mask seed, and `pairs` seeds s_u^SK, the pairwise mask key."""

    own: bytes = field(default_factory=lambda: secrets.token_bytes(SEED_BYTES))
    pairs: bytes = field(default_factory=lambda: secrets.token_bytes(SEED_BYTES))

    @property
    def pair_key(self) -> X25519PrivateKey:
        return X25519PrivateKey.from_private_bytes(derive_key(self.pairs, "key of pairs"))

    @property
    def own_hash(self) -> str:
        return hashlib.sha256(self.own).hexdigest()


@dataclass(frozen=True)
class PublicKeys:
    """A participant's advertisement: c_u^PK for its encrypted shares, s_u^PK for masks, and its signature of both."""

    channel: bytes
    key: bytes
    signature: bytes

    @classmethod
    def of(cls, record: Any) -> PublicKeys:
        """Parse the result of `record`. Raises Malformed."""
        try:
            return cls(*(bytes.fromhex(record[name]) for name in ("channel", "key", "signature")))
        except (KeyError, TypeError, ValueError) as error:
            raise Malformed("the message has no keys for secure aggregation") from error

    def record(self) -> dict[str, Json]:
        return {name: value.hex() for name, value in vars(self).items()}


def add_mask(numbers: Tensor, seed: bytes, sign: int = 1) -> Tensor:
    """numbers int64[d] += sign * PRG(seed) modulo 2^64, in place; the generator is AES in counter mode."""
    stream = Cipher(AES(derive_key(seed, "mask")), CTR(bytes(16))).encryptor()
    zeros = bytes(8 * MASK_CHUNK_SIZE)
    buffer = bytearray(zeros)
    mask = np.frombuffer(buffer, dtype=np.int64)
    values = numbers.numpy()
    for first in range(0, len(values), MASK_CHUNK_SIZE):
        stream.update_into(zeros, buffer)
        chunk = values[first : first + MASK_CHUNK_SIZE]
        (np.add if sign > 0 else np.subtract)(chunk, mask[: len(chunk)], out=chunk)
    return numbers


def pair_seed(private: X25519PrivateKey, other: bytes, context: str) -> bytes:
    """Derive s_{u,v}, the shared secret of two participants. They agree only if they use the same context."""
    return derive_key(private.exchange(X25519PublicKey.from_public_bytes(other)), context)


def _mask_context(parameters: SumParameters, request: str) -> str:
    return f"{parameters.name} masks of {request}"


@dataclass
class Participant:
    """The state of participant `number` in one sum. `private` and `publics` are the signing keys d^SK and d^PK.

    Each round has one answer: a repeated request gets it again, and a different request raises Refused.
    """

    parameters: SumParameters
    number: int
    private: ec.EllipticCurvePrivateKey
    publics: Mapping[int, ec.EllipticCurvePublicKey]
    seeds: Seeds = field(default_factory=Seeds)
    _channel: X25519PrivateKey = field(default_factory=X25519PrivateKey.generate)
    _keys: Mapping[int, PublicKeys] | None = None
    _input: tuple[bytes, str, Mapping[int, bytes]] | None = None
    _received: Mapping[int, bytes] = field(default_factory=dict)
    _survivors: Sequence[int] | None = None

    @cached_property
    def advertised(self) -> PublicKeys:
        """Round 0, AdvertiseKeys: two new public keys with their signature."""
        channel, key = (each.public_key().public_bytes_raw() for each in (self._channel, self.seeds.pair_key))
        return PublicKeys(
            channel, key, sign_message(_advertisement(channel, key), self.private, f"{self.parameters.name} keys")
        )

    def share_keys(self, keys: Mapping[int, PublicKeys]) -> dict[str, Json]:
        """Round 1, ShareKeys: verify the keys of U1, and encrypt shares of both seeds for each other participant."""
        if self._keys not in (None, keys):
            raise Refused("this site has already shared its secrets for this sum with other participants")
        if not {*keys} <= {*self.parameters.members} or len(keys) < self.parameters.threshold:
            raise Refused(
                f"{len(keys)} participants are too few or outside the cohort; a sum needs "
                f"{self.parameters.threshold} or more of its members"
            )
        if keys.get(self.number) != self.advertised:
            raise Refused("the list of keys lacks those of this site")
        if len({key for each in keys.values() for key in (each.channel, each.key)}) < 2 * len(keys):
            raise Refused("the list of keys has a key twice")
        for member, each in keys.items():
            self._verify(member, _advertisement(each.channel, each.key), each.signature, "keys")
        self._keys = keys
        ciphertexts: dict[str, Json] = {
            str(member): self._cipher(self.number, member).encrypt(ZERO_NONCE, self._shares[member], None).hex()
            for member in keys
            if member != self.number
        }
        return {"check": self.seeds.own_hash, "sealed": ciphertexts}

    def mask_input(self, numbers: Tensor, encrypted_shares: Mapping[int, bytes], request: str) -> Tensor:
        """Round 2, MaskedInputCollection: return y_u = x_u + PRG(b_u) + sum over v in U2 of +-PRG(s_{u,v}).

        `numbers` is x_u, int64[d]. The shares come from the others of U2, and `request` is the common request's digest.
        """
        if self._keys is None:
            raise Refused("this site has not shared its secrets for this sum")
        current_input = hashlib.sha256(numbers.contiguous().numpy().data).digest(), request, encrypted_shares
        if self._input not in (None, current_input):  # the same masks would cancel in the difference of both answers
            raise Refused("this site has masked another input for this sum, and does not use its masks twice")

        # U2 consists of this site and the senders of the shares. It must lie within U1, and have t members or more.
        if (
            self.number in encrypted_shares
            or not {*encrypted_shares} <= {*self._keys}
            or len(encrypted_shares) + 1 < self.parameters.threshold
        ):
            raise Refused(
                f"{len(encrypted_shares) + 1} participants are too few or unknown; a sum needs "
                f"{self.parameters.threshold} or more"
            )

        # A forged share is refused before any input leaves. The shares are kept for round 4.
        try:
            shares = {
                other: self._cipher(other, self.number).decrypt(ZERO_NONCE, encrypted_shares[other], None)
                for other in encrypted_shares
            }
        except InvalidTag as error:
            raise Refused("authentication failed: a share is not from its sender, or not for this site") from error
        self._input = current_input
        self._received = {**shares, self.number: self._shares[self.number]}

        # The two participants of a pair add the same mask with opposite signs, so that it cancels in the sum.
        masked = add_mask(numbers.clone(), self.seeds.own)
        private = self.seeds.pair_key
        for other in encrypted_shares:
            seed = pair_seed(private, self._keys[other].key, _mask_context(self.parameters, request))
            add_mask(masked, seed, 1 if self.number > other else -1)
        return masked

    def sign_survivors(self, survivors: Sequence[int]) -> bytes:
        """Round 3, ConsistencyCheck: sign U3, the participants whose masked inputs the server has received."""
        if self._survivors not in (None, [*survivors]):
            raise Refused("this site has signed another list of the participants in the sum")
        if [*survivors] != sorted({*survivors} & {*self._received}) or len(survivors) < self.parameters.threshold:
            raise Refused(
                f"{[*survivors]} is not a list of {self.parameters.threshold} or more participants that have "
                "shared keys"
            )
        if self.number not in survivors:
            raise Refused("the list of the participants in the sum lacks this site")
        self._survivors = [*survivors]
        return sign_message(self._list, self.private, f"{self.parameters.name} list")

    def reveal_shares(self, survivors: Sequence[int], signatures: Mapping[int, bytes]) -> dict[str, Json]:
        """Round 4, Unmasking: return the shares of b_v for v in U3, and of s_v^SK for v in U2 but not in U3.

        The server never gets both shares of one participant. `signatures` are those of U4, at least t participants that
        have signed the same U3 as this one.
        """
        if self._survivors != [*survivors]:
            raise Refused("this site has not signed that list of the participants in the sum")
        for signer, signature in signatures.items():
            if signer not in survivors:
                raise Refused(f"participant {signer} is not in the sum")
            self._verify(signer, self._list, signature, "list")
        if len(signatures) < self.parameters.threshold:
            raise Refused(f"{len(signatures)} have signed, and {self.parameters.threshold} must")
        return {
            "own": {str(member): self._received[member][:SEED_BYTES].hex() for member in survivors},
            "pairs": {
                str(dropped): self._received[dropped][SEED_BYTES:].hex()
                for dropped in self._received.keys() - {*survivors}
            },
        }

    @cached_property
    def _shares(self) -> dict[int, bytes]:
        """The shares for each member v: b_{u,v} followed by s^SK_{u,v}."""
        members = self.parameters.members
        of_own, of_pairs = (
            Shamir.split(self.parameters.threshold, len(members), seed, ssss=False)
            for seed in (self.seeds.own, self.seeds.pairs)
        )
        return {member: own[1] + pairs[1] for member, own, pairs in zip(members, of_own, of_pairs, strict=True)}

    def _cipher(self, sender: int, receiver: int) -> ChaCha20Poly1305:
        """Return the cipher of one direction. Its key binds sender and receiver, and encrypts a single message."""
        assert self._keys is not None
        other = self._keys[receiver if sender == self.number else sender].channel
        return ChaCha20Poly1305(pair_seed(self._channel, other, f"{self.parameters.name} from {sender} to {receiver}"))

    @property
    def _list(self) -> bytes:
        """The message signed in round 3. The mask keys distinguish attempts to which a server gives one name."""
        assert self._input is not None
        assert self._keys is not None
        _, request, _ = self._input
        keys = [self._keys[member].key.hex() for member in self._survivors or ()]
        return json.dumps([request, self._survivors, keys]).encode()

    def _verify(self, signer: int, message: bytes, signature: bytes, what: str) -> None:
        try:
            verify_signature(message, signature, self.publics[signer], f"{self.parameters.name} {what}")
        except Malformed as error:
            raise Refused(
                f"participant {signer} has not signed the same {what} for this experiment, round and request"
            ) from error


def _advertisement(channel: bytes, key: bytes) -> bytes:
    return json.dumps([channel.hex(), key.hex()]).encode()


def reconstruct_seed(shares: Mapping[int, bytes], parameters: SumParameters) -> bytes:
    """SS.recon: reconstruct a seed from {holder: share}. Raises ValueError for fewer than t shares."""
    if len(shares) < parameters.threshold:
        raise ValueError(f"{len(shares)} shares of {parameters.threshold}")
    points = [(parameters.members.index(member) + 1, share) for member, share in sorted(shares.items())]
    return Shamir.combine(points[: parameters.threshold], ssss=False)


def unmask_sum(
    total: Tensor,
    parameters: SumParameters,
    begun: Mapping[int, Mapping[str, Any]],
    survivors: Sequence[int],
    opened: Mapping[int, Any],
    request: str,
) -> Tensor:
    """The server's part of round 4: remove all masks from `total`, and return the sum int64[d] of U3, the `survivors`.

    `begun` has the "key" of round 0 and the "check" of round 1 for each participant of U2, and `opened` the answers of
    round 4. Raises ValueError if shares are wrong or too few.
    """

    def seed(kind: str, member: int) -> bytes:
        shares = {holder: bytes.fromhex(answer[kind][str(member)]) for holder, answer in opened.items()}
        return reconstruct_seed(shares, parameters)

    total = total.clone()
    for member in survivors:
        own = seed("own", member)
        if Seeds(own, b"").own_hash != begun[member]["check"]:
            raise ValueError(f"the shares of participant {member} are wrong")
        add_mask(total, own, -1)
    for member in begun.keys() - {*survivors}:
        key = Seeds(b"", seed("pairs", member)).pair_key
        if key.public_key().public_bytes_raw().hex() != begun[member]["key"]:
            raise ValueError(f"the shares of participant {member} are wrong")
        for other in survivors:
            shared = pair_seed(key, bytes.fromhex(begun[other]["key"]), _mask_context(parameters, request))
            add_mask(total, shared, -1 if other > member else 1)
    return total
