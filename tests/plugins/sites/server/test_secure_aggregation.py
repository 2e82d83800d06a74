"""Sums of which nobody sees the parts: the result is that of the simulation, whoever leaves and whoever cheats."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import sites
import torch
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR
from hypothesis import given
from hypothesis import strategies as st
from secure_runs import SECURE, Joining
from site_runs import events, experiment, joined, played  # noqa: F401
from site_samples import write_samples
from sites import Asking, offer_to, site

from fedgen import Experiment, Observer, RoundRecord, resume, run
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.plugins.sites.client.encryption import derive_key
from fedgen.plugins.sites.client.masks import (
    MASK_CHUNK_SIZE,
    Participant,
    PublicKeys,
    SumParameters,
    add_mask,
    unmask_sum,
)
from fedgen.plugins.sites.client.offer import Refused
from fedgen.plugins.sites.client.request import Answer, Request, parse_request
from fedgen.plugins.sites.client.secure_aggregation import NUMBERS
from fedgen.plugins.sites.server import site_pool
from fedgen.privacy.fixed_point import off_grid, on_grid

KEYS = [ec.generate_private_key(ec.SECP384R1()) for _ in range(7)]
PUBLICS = {number: key.public_key() for number, key in enumerate(KEYS)}
MODEL = "what all were asked"


def parts(count: int) -> list[Participant]:
    terms = SumParameters("a sum", tuple(range(count)), Experiment(**SECURE).min_clients_of(count))
    return [Participant(terms, each, KEYS[each], PUBLICS) for each in range(count)]


def test_quantisation_moves_a_weighted_sum_by_at_most_half_a_step_per_row() -> None:
    random = np.random.default_rng(0)
    rows, weights = random.normal(0, 30, (40, 500)).astype(np.float32), random.uniform(0.1, 900, 40)
    total = off_grid(on_grid(torch.tensor(rows), torch.tensor(weights))).numpy()
    assert 0 < np.abs(total - weights @ rows.astype(np.float64)).max() <= len(rows) / 2 * 2.0**-32


def numbers_of(part: Participant) -> torch.Tensor:
    return torch.full((5,), part.number + 1)


def begin(everyone: Sequence[Participant], keys: Mapping[int, PublicKeys] | None = None) -> dict[int, Any]:
    """Rounds 0 and 1."""
    keys = keys or {part.number: part.advertised for part in everyone}
    return {part.number: {**part.advertised.record(), **part.share_keys(keys)} for part in everyone}


def mail_for(part: Participant, begun: Mapping[int, Any]) -> dict[int, bytes]:
    sealed = {sender: each["sealed"] for sender, each in begun.items() if sender != part.number}
    return {sender: bytes.fromhex(each[str(part.number)]) for sender, each in sealed.items()}


def masked(everyone: Sequence[Participant], begun: Mapping[int, Any]) -> torch.Tensor:
    """Round 2: the sum of the masked inputs."""
    return torch.stack([part.mask_input(numbers_of(part), mail_for(part, begun), MODEL) for part in everyone]).sum(0)


@pytest.mark.release
@given(st.data())
def test_a_sum_includes_exactly_the_inputs_that_were_sent(data: st.DataObject) -> None:
    """Whoever leaves before whatever round, unless more than a third does."""
    everyone = parts(data.draw(st.integers(2, 7)))
    terms = everyone[0].parameters
    may_leave = len(everyone) - terms.threshold
    gone = data.draw(st.lists(st.sampled_from(range(len(everyone))), max_size=may_leave, unique=True))
    before = {number: data.draw(st.integers(0, 4)) for number in gone}

    def there(round: int) -> list[Participant]:
        return [part for part in everyone if before.get(part.number, 9) > round]

    begun = begin(there(1), {part.number: part.advertised for part in there(0)})
    total = masked(there(2), begun)
    left = [part.number for part in there(2)]
    signatures = {part.number: part.sign_survivors(left) for part in there(3)}
    opened = {part.number: part.reveal_shares(left, signatures) for part in there(4)}
    assert unmask_sum(total, terms, begun, left, opened, MODEL).tolist() == [sum(left) + len(left)] * 5


def test_secrets_are_shared_among_the_true_keys_of_enough_participants() -> None:
    first, *_ = everyone = parts(4)
    keys = {part.number: part.advertised for part in everyone}
    forged = replace(keys[1], key=parts(4)[1].advertised.key)
    for wrong, reason in (
        ({0: keys[0], 1: keys[1]}, "2 participants are too few.* needs 3 or more"),
        ({**keys, 5: keys[1]}, "of its members"),
        ({**keys, 0: parts(4)[0].advertised}, "lacks those of this site"),
        ({**keys, 2: keys[1]}, "has a key twice"),
        ({**keys, 1: forged}, "participant 1 has not signed the same keys"),
    ):
        with pytest.raises(Refused, match=reason):
            first.share_keys(wrong)
    assert first.share_keys(keys) == first.share_keys(keys)
    with pytest.raises(Refused, match="with other participants"):
        first.share_keys({number: keys[number] for number in (0, 1, 2)})


def test_a_cheating_server_learns_nothing() -> None:
    """It asks for other sums than one, each time as it would have to in order to learn what one participant adds."""
    everyone = parts(4)
    first = everyone[0]
    with pytest.raises(Refused, match="has not shared its secrets"):
        first.mask_input(numbers_of(first), {}, MODEL)
    begun = begin(everyone)
    mine, mail = numbers_of(first), mail_for(first, begun)
    with pytest.raises(Refused, match=r"2 participants are too few.* needs 3 or more"):
        first.mask_input(mine, {1: mail[1]}, MODEL)
    for letter in (mail_for(everyone[1], begun)[2], mail_for(everyone[2], begun)[0]):  # of another one, or its own
        with pytest.raises(Refused, match="authentication failed"):
            first.mask_input(mine, {**mail, 2: letter}, MODEL)
    with pytest.raises(Refused, match="not a list of 3 or more"):
        first.sign_survivors([0, 1, 2])
    masked(everyone, begun)
    for again in ((mine, {1: mail[1], 2: mail[2]}, MODEL), (mine + 1, mail, MODEL), (mine, mail, "another model")):
        with pytest.raises(Refused, match="does not use its masks twice"):
            first.mask_input(*again)
    with pytest.raises(Refused, match="not a list of 3 or more"):
        first.sign_survivors([0, 1])
    with pytest.raises(Refused, match="lacks this site"):
        first.sign_survivors([1, 2, 3])
    signed = {part.number: part.sign_survivors([0, 1, 2]) for part in everyone[:3]}
    with pytest.raises(Refused, match="signed another list"):
        first.sign_survivors([0, 1, 3])
    with pytest.raises(Refused, match="2 have signed, and 3 must"):
        first.reveal_shares([0, 1, 2], {number: signed[number] for number in (0, 1)})
    with pytest.raises(Refused, match="participant 2 has not signed the same list"):
        first.reveal_shares([0, 1, 2], {**signed, 2: signed[1]})
    shares: Any = first.reveal_shares([0, 1, 2], signed)
    assert {kind: [*of] for kind, of in shares.items()} == {"own": ["0", "1", "2"], "pairs": ["3"]}
    with pytest.raises(Refused, match="not signed that list"):
        first.reveal_shares([0, 1, 2, 3], signed)


def test_a_long_mask_is_the_stream_of_its_cipher() -> None:
    size = 2 * MASK_CHUNK_SIZE + 5
    stream = Cipher(AES(derive_key(b"seed", "mask")), CTR(bytes(16))).encryptor().update(bytes(8 * size))
    assert add_mask(torch.zeros(size, dtype=torch.int64), b"seed").numpy().tobytes() == stream


def test_a_site_that_was_sent_another_model_spoils_the_sum() -> None:
    """Else two sums would differ by what one participant makes of two models."""
    everyone = parts(3)
    begun = begin(everyone)
    other = everyone[2]
    total = masked(everyone[:2], begun) + other.mask_input(numbers_of(other), mail_for(other, begun), "another model")
    signatures = {part.number: part.sign_survivors([0, 1, 2]) for part in everyone}
    with pytest.raises(Refused, match="has not signed the same list"):
        other.reveal_shares([0, 1, 2], signatures)
    del signatures[2]
    opened = {part.number: part.reveal_shares([0, 1, 2], signatures) for part in everyone[:2]}
    assert unmask_sum(total, other.parameters, begun, [0, 1, 2], opened, MODEL).abs().min() > 2**32


def test_wrong_shares_unmask_no_sum() -> None:
    everyone = parts(3)
    begun = begin(everyone)
    total = masked(everyone, begun)
    signatures = {part.number: part.sign_survivors([0, 1, 2]) for part in everyone}
    opened: Any = {part.number: part.reveal_shares([0, 1, 2], signatures) for part in everyone[:2]}
    opened[0]["own"]["2"] = opened[0]["own"]["1"]
    with pytest.raises(ValueError, match="shares of participant 2 are wrong"):
        unmask_sum(total, everyone[0].parameters, begun, [0, 1, 2], opened, MODEL)


CASES: dict[str, dict[str, dict[str, Any]]] = {
    "sgd": {},
    "scaffold": {"training": {"method": "scaffold"}},
    "ggeur": {"training": {"wrappers": ["ggeur"]}, "model": {"name": "logistic"}},
}


@pytest.mark.ci
@pytest.mark.parametrize("case", CASES)
def test_sites_reach_the_model_of_the_simulation(case: str, joined: Joining, tmp_path: Path) -> None:
    asked = experiment(**CASES[case], **SECURE)
    expected = run(asked, tmp_path / "simulated")
    joined(sites.shared_out(asked, tmp_path))
    found = played(asked, tmp_path, sites.sites_file(tmp_path))
    assert found.sha256 == expected.sha256
    assert found.metrics["train_loss"] == pytest.approx(expected.metrics["train_loss"], abs=1e-8)


LEAVES: dict[str, tuple[dict[str, tuple[int, str]], list[int], list[int]]] = {
    "before it has keys": ({"bern": (0, "sum keys")}, [2, 3, 3, 3], []),
    "before it has signed": ({"bern": (1, "sum list")}, [3, 3, 3, 3], []),
    "before it has begun": ({"bern": (0, "sum begins")}, [2, 3, 3, 3], []),
    "before enough have begun": ({"bern": (0, "sum begins"), "chur": (0, "sum begins")}, [1, 3, 3, 3], [0]),
    "in training": ({"bern": (1, "train")}, [3, 2, 3, 3], []),
    "with its numbers in the sum": ({"bern": (1, "sum opens")}, [3, 3, 3, 3], []),
    "after another one": ({"chur": (1, "train"), "bern": (1, "sum list")}, [3, 2, 3, 3], [1]),
}
"""{who leaves: the round and the step}, how many updates came in each round, and which rounds were skipped."""


@pytest.mark.ci
@pytest.mark.parametrize("case", LEAVES)
def test_a_site_may_drop_out_at_any_step_and_return(case: str, joined: Joining, tmp_path: Path) -> None:
    transport = joined(sites.shared_out(experiment(), tmp_path))
    usual = transport.answered
    leaves, counted, skipped = LEAVES[case]
    gone: set[str] = set()

    def answered(name: str, request: Request) -> Answer | str:
        kind, head, _ = parse_request(request.common)
        if leaves.get(name) == (head.get("round"), kind):
            gone.add(name)
            transport.sites[name] = site(tmp_path, name)  # a new process, which knows no secrets of the old one
        if name in gone and head.get("round") == leaves[name][0]:
            return "no answer within 5 s"
        return usual(name, request)

    transport.answered = answered  # type: ignore[method-assign]
    several = experiment(federation={"rounds": 4}, **SECURE)
    result = played(several, tmp_path, sites.sites_file(tmp_path, answer_timeout_s=1.0))
    assert [entry.clients.admitted for entry in result.records] == counted
    assert [entry.round for entry in result.records if entry.skipped] == skipped


@pytest.mark.release
@pytest.mark.parametrize(("away", "back"), [({"chur"}, 0), ({"bern", "chur"}, 3)])
def test_a_sum_waits_for_no_more_than_it_needs(
    away: set[str],
    back: int,
    joined: Joining,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Chur is silent from the second round on; bern is back after so many pauses of the server."""
    transport = joined(sites.shared_out(experiment(), tmp_path))
    pauses: list[float] = []

    class MechanismContext(Observer):
        def round(self, record: RoundRecord) -> None:
            transport.silent = away if record.round == 0 else transport.silent

    def sleep(seconds: float) -> None:
        pauses.append(seconds)
        assert len(pauses) <= back
        if len(pauses) == back:
            transport.silent = {"chur"}

    monkeypatch.setattr(site_pool, "sleep", sleep)
    asked = experiment(federation={"rounds": 4}, runtime={"sites": str(sites.sites_file(tmp_path))}, **SECURE)
    result = run(asked, tmp_path / "sites", observers=[MechanismContext()])
    assert [entry.clients.admitted for entry in result.records] == [3, 2, 2, 2]


@pytest.mark.release
def test_every_step_is_answered_again_where_the_answer_was_lost(joined: Joining, tmp_path: Path) -> None:
    transport = joined(sites.shared_out(experiment(), tmp_path))
    usual = transport.answered
    transport.answered = lambda name, request: usual(name, request) and usual(name, request)  # type: ignore[method-assign]
    found = played(experiment(**SECURE), tmp_path, sites.sites_file(tmp_path))
    assert found.sha256 == run(experiment(**SECURE), tmp_path / "simulated").sha256


@pytest.mark.ci
def test_a_killed_server_gets_no_second_sum_over_other_sites(joined: Joining, tmp_path: Path) -> None:
    """The round in which it died is skipped, and the run goes on."""
    transport = joined(sites.shared_out(experiment(), tmp_path))
    usual = transport.answered

    class Killed(BaseException):
        pass

    def answered(name: str, request: Request) -> Answer | str:
        answer = usual(name, request)
        if (parse_request(request.common)[0], parse_request(request.common)[1].get("round"), name) == (
            "sum opens",
            1,
            "chur",
        ):
            raise Killed
        return answer

    transport.answered = answered  # type: ignore[method-assign]
    path = sites.sites_file(tmp_path, answer_timeout_s=1.0)
    with pytest.raises(Killed):
        played(experiment(federation={"rounds": 4}, **SECURE), tmp_path, path)
    transport.answered = usual  # type: ignore[method-assign]
    transport.away = {"bern"}
    result = resume(tmp_path / "sites")
    assert [entry.round for entry in result.records if entry.skipped] == [1]
    assert (result.state, result.rounds) == ("degraded", 4)
    reasons = [event["reason"] for event in events(tmp_path / "sites", "note")]
    assert any("was aggregated over other sites before" in reason for reason in reasons)


@pytest.mark.ci
def test_the_server_has_no_numbers_of_a_single_participant(joined: Joining, tmp_path: Path) -> None:
    """Neither on their way nor in its folder, where they would be with plain sums."""

    def seen(name: str, tables: Mapping[str, Any]) -> tuple[list[bytes], Tensors]:
        folder = tmp_path / name
        folder.mkdir()
        transport = joined(sites.shared_out(experiment(), folder))
        usual = transport.answered
        heard: list[bytes] = []

        def answered(name: str, request: Request) -> Answer | str:
            answer = usual(name, request)
            assert isinstance(answer, Answer)
            heard.append(answer.message + repr(answer.reply).encode())
            return answer

        transport.answered = answered  # type: ignore[method-assign]
        played(experiment(**tables), folder, sites.sites_file(folder))
        heard += [path.read_bytes() for path in (folder / "sites").rglob("*") if path.is_file()]
        states = transport.sites["bern"].states
        (last,) = [each for each in states.ledger.answers() if (each.kind, each.round) == ("train", 2)]
        known = states.answer(last)
        assert known is not None
        return heard, {**known[1], "message": torch.frombuffer(bytearray(known[0].message or b"-"), dtype=torch.uint8)}

    plain, kept = seen("plain", {})
    update = kept["message"].numpy().tobytes()[-400:]
    assert any(update in each for each in plain)
    secure, kept = seen("secure", SECURE)
    numbers = kept[NUMBERS]
    assert len(numbers) > 100
    for part in numbers[numbers != 0][:-8].split(8)[:-1]:
        assert not any(part.numpy().tobytes() in each for each in secure)
    assert not any(update in each for each in secure)


@pytest.mark.ci
def test_a_round_is_summed_again_only_over_the_same_sites(tmp_path: Path) -> None:
    """Between two sums lies what one participant has sent, in whatever run they are."""
    write_samples(tmp_path)
    for name in sites.NAMES:
        site(tmp_path, name)
    offer = offer_to(sites.NAMES, **SECURE)
    keys = tuple((tmp_path / f"{name}.pub").read_text().strip() for name in sites.NAMES)
    servers = [Asking(site(tmp_path, "basel"), offer, run, keys=keys) for run in "ab"]

    def opens(server: Asking, round: int, *left: str) -> None:
        playing = server.site._joined_run(server.manifest.digest, 0)
        assert playing is not None, server.reply
        playing.gate.record_survivors(server.manifest, round, left)

    opens(servers[0], 0, *sites.NAMES)
    opens(servers[0], 1, "basel", "bern")
    opens(servers[1], 0, *sites.NAMES)
    for server in servers:
        with pytest.raises(Refused, match=r"round 0.*other sites"):
            opens(server, 0, "basel", "bern")
    servers[1].site.states.store_offer(offer)
    servers[1].site.states.accept(offer.digest)
    opens(servers[1], 0, "basel", "bern")


REFUSED: dict[str, tuple[dict[str, dict[str, Any]], str]] = {
    "rule": ({"aggregation": {"rule": "median"}}, "aggregation.rule 'median': .* compares them"),
    "single rows": ({"training": {"method": "spsa", "steps": None}}, "'spsa': .* needs them; choose another method"),
    "gossip": ({"federation": {"mode": "gossip"}}, "in gossip there is no server"),
    "one client": ({"federation": {"cohort": 1}}, "the sum of one client is its update"),
    "chance": ({"privacy": {"epsilon": 8.0, "sums": "secure"}}, 'set privacy.unit = "sample"'),
}


@pytest.mark.parametrize("case", REFUSED)
def test_features_that_need_individual_updates_are_refused(case: str) -> None:
    tables, why = REFUSED[case]
    with pytest.raises(SettingError, match=why):
        Federation(experiment(**{**SECURE, **tables}))


@pytest.mark.ci
def test_a_byzantine_input_to_a_sum_is_not_rejected(tmp_path: Path) -> None:
    """An update that is far too long is left out of plain sums, and spoils a secure one."""
    attack = {"clients": 1, "attack": {"name": "sign_flip", "scale": 1e9}}
    liar: dict[str, Any] = {"federation": {"rounds": 1}, "byzantine": attack}
    plain = run(experiment(**liar), tmp_path / "plain")
    secure = run(experiment(**liar, **SECURE), tmp_path / "secure")
    assert [each.clients.rejected for each in plain.records] == [1]
    assert [each.clients.rejected for each in secure.records] == [0]
    assert secure.metrics["loss"] > plain.metrics["loss"]
