"""Real peers come to the models of a simulated gossip, and nobody between them can read or write a message."""

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import sites
import torch
from cryptography.hazmat.primitives.asymmetric import ec
from hypothesis import given, settings
from hypothesis import strategies as st
from site_runs import events, experiment, joined, played  # noqa: F401

from fedgen import resume, run
from fedgen.errors import SettingError
from fedgen.parameters import Tensors
from fedgen.plugins.sites.client.encryption import encrypt_and_sign, verify_and_decrypt
from fedgen.plugins.sites.client.keys import write_keys
from fedgen.plugins.sites.client.offer import Offer
from fedgen.plugins.sites.client.request import Answer, Request, step_request
from fedgen.plugins.sites.export import export_own_model
from fedgen.server.exports.export_model import predict
from fedgen.server.run.result import RunFailed
from fedgen.server.store import checkpoint
from fedgen.wire import Malformed, bundle, unbundle

RING: dict[str, Any] = {
    "federation": {"mode": "gossip", "rounds": 3},
    "gossip": {"topology": {"name": "k_regular", "degree": 2}},
}
"""Of three peers: each hears both others."""


def models(folder: Path) -> torch.Tensor:
    """[N, d] of a simulation."""
    found = checkpoint.load_newest(folder)
    assert found is not None
    return found[0].state["model"]


def own_model(transport: sites.MemoryTransport, name: str) -> torch.Tensor:
    """What a peer keeps."""
    states = transport.sites[name].states
    (run_folder,) = (states.home / "runs").iterdir()
    kept: Tensors = states.load_state(run_folder.name, max(states._tokens(run_folder.name)))
    return kept["state/model"]


CASES: dict[str, dict[str, Any]] = {
    "mean": {},
    "median": {"aggregation": {"rule": "median"}},
    "monna": {"aggregation": {"rule": "monna"}},
    "variance correction": {"aggregation": {"wrappers": ["variance_correction"]}},
    "worker momentum": {"training": {"wrappers": ["worker_momentum"]}},
    "momentum": {"training": {"keep_optimizer": True, "optimizer": {"name": "adam", "lr": 0.01}}},
    "one seed": {"gossip": {**RING["gossip"], "seed_agreement": True}},
    "server momentum": {"federation": {**RING["federation"], "server_optimizer": {"name": "sgd", "momentum": 0.9}}},
    "server Adam": {"federation": {**RING["federation"], "server_optimizer": {"name": "adam", "lr": 0.01}}},
}


@pytest.mark.ci
@pytest.mark.release(unless=["mean", "variance correction"])
@pytest.mark.parametrize("tables", CASES.values(), ids=CASES)
def test_peers_reach_the_models_of_the_simulation(tables: Any, joined: Any, tmp_path: Path) -> None:
    asked = experiment(**{**RING, **tables})
    run(asked, tmp_path / "simulated")
    transport = joined(sites.shared_out(asked, tmp_path))
    found = played(asked, tmp_path, sites.sites_file(tmp_path))
    assert found.state == "completed"
    for name, expected in zip(sites.NAMES, models(tmp_path / "simulated"), strict=True):
        assert torch.equal(own_model(transport, name), expected)
    assert not (tmp_path / "sites" / "model.safetensors").exists()


@pytest.mark.release
def test_sites_get_the_edges_of_a_directed_graph_file(joined: Any, tmp_path: Path) -> None:
    peers = len(sites.NAMES)
    (path := tmp_path / "graph.txt").write_text("".join(f"{peer} {(peer + 1) % peers}\n" for peer in range(peers)))
    asked = experiment(**{**RING, "gossip": {"topology": {"name": "file", "path": str(path), "directed": True}}})
    run(asked, tmp_path / "simulated")
    transport = joined(sites.shared_out(asked, tmp_path))
    assert played(asked, tmp_path, sites.sites_file(tmp_path)).records[-1].messages == peers
    assert torch.equal(own_model(transport, sites.NAMES[0]), models(tmp_path / "simulated")[0])


@pytest.mark.ci
def test_gossip_resumes_after_all_processes_have_died(joined: Any, tmp_path: Path) -> None:
    asked = experiment(**RING)
    run(asked.replace(federation={"rounds": 5}), tmp_path / "simulated")
    joined(sites.shared_out(asked, tmp_path))
    played(asked, tmp_path, sites.sites_file(tmp_path))
    transport = joined(sites.MemoryTransport({name: sites.site(tmp_path, name) for name in sites.NAMES}))
    resume(tmp_path / "sites", rounds=5)
    for name, expected in zip(sites.NAMES, models(tmp_path / "simulated"), strict=True):
        assert torch.equal(own_model(transport, name), expected)


@pytest.mark.ci
def test_the_server_sees_no_model(joined: Any, tmp_path: Path) -> None:
    asked = experiment(**RING)
    transport = joined(sites.shared_out(asked, tmp_path))
    usual = transport.answered
    seen: list[bytes] = []

    def answered(name: str, request: Request) -> Answer | str:
        found = usual(name, request)
        seen.extend([request.common, found.message if isinstance(found, Answer) else b""])
        return found

    transport.answered = answered
    played(asked, tmp_path, sites.sites_file(tmp_path))
    for name in sites.NAMES:
        part = own_model(transport, name)[:64].numpy().tobytes()
        assert not any(part in each for each in seen)


@pytest.mark.ci
def test_a_changed_message_is_rejected_by_its_receivers(joined: Any, tmp_path: Path) -> None:
    asked = experiment(**RING)
    transport = joined(sites.shared_out(asked, tmp_path))
    usual = transport.answered

    def answered(name: str, request: Request) -> Answer | str:
        found = usual(name, request)
        if name == "bern" and isinstance(found, Answer) and "keys" in found.reply:
            _, tensors = unbundle(found.message)
            tensors["body"][5] += 1
            return Answer(found.reply, bundle({}, tensors))
        return found

    transport.answered = answered
    played(asked, tmp_path, sites.sites_file(tmp_path))
    rejections = events(tmp_path / "sites", "rejected")
    assert {each["client"] for each in rejections} == {1}
    assert "authentication failed" in rejections[0]["reason"]


@pytest.mark.ci
def test_a_lost_peer_affects_only_its_neighbours(joined: Any, tmp_path: Path) -> None:
    asked = experiment(**RING, privacy={"release": {"name": "local", "multiplier": 4.0}})
    transport = joined(sites.shared_out(asked, tmp_path))
    usual = transport.answered

    def answered(name: str, request: Request) -> Answer | str:
        lost = name == "bern" and unbundle(request.common)[0].get("round") == 1
        return "no answer within 5 s" if lost else usual(name, request)

    transport.answered = answered
    found = played(asked, tmp_path, sites.sites_file(tmp_path))
    assert found.state == "degraded"
    assert [record.messages for record in found.records] == [6, 4, 6]
    assert {each["name"] for each in events(tmp_path / "sites", "failed")} == {"bern"}
    ((_, charged_rounds),) = checkpoint.load_newest(found.folder)[0].ledger.paid.values()
    assert charged_rounds.tolist() == [3, 3, 3]


@pytest.mark.release
def test_peers_evaluate_their_own_models(joined: Any, tmp_path: Path) -> None:
    asked = experiment(**RING, data={"client_test": 0.2}, tracking={"report": True})
    joined(sites.shared_out(asked, tmp_path))
    found = played(asked, tmp_path, sites.sites_file(tmp_path))
    assert 0 < found.metrics["client_accuracy"] <= 1
    assert (tmp_path / "sites" / "report.html").exists()


@pytest.mark.ci
def test_statistics_that_peers_would_see_are_refused(joined: Any, tmp_path: Path) -> None:
    asked = experiment(**RING, training={"wrappers": ["ggeur"]}, model={"name": "logistic"})
    joined(sites.shared_out(asked, tmp_path))
    with pytest.raises(SettingError, match="exchange before the first round"):
        played(asked, tmp_path, sites.sites_file(tmp_path))


KEYS = [ec.derive_private_key(number, ec.SECP384R1()) for number in (11, 22, 33)]


@settings(max_examples=20, deadline=None)
@given(st.binary(max_size=100), st.sampled_from(["body", "key", "signature", "sender", "receiver", "context"]))
def test_only_its_receiver_can_decrypt_a_message(message: bytes, changed: str) -> None:
    sender, receiver, other = KEYS
    sealed = encrypt_and_sign(message, sender, {1: receiver.public_key(), 2: other.public_key()}, "round 3")
    given = {
        "body": sealed.body,
        "key": sealed.keys[1],
        "signature": sealed.signature,
        "private": receiver,
        "sender": sender.public_key(),
        "receiver": 1,
        "context": "round 3",
    }
    assert verify_and_decrypt(**given) == message
    wrong = {
        "body": sealed.body[:-1] + bytes([sealed.body[-1] ^ 1]),
        "key": sealed.keys[2],
        "signature": sealed.signature[:-1],
        "sender": other.public_key(),
        "receiver": 2,
        "context": "round 4",
    }
    with pytest.raises(Malformed, match="authentication failed"):
        verify_and_decrypt(**{**given, changed: wrong[changed]})


@pytest.mark.ci
def test_a_server_that_substitutes_its_own_key_is_detected(joined: Any, tmp_path: Path) -> None:
    asked = experiment(**RING)
    transport = joined(sites.shared_out(asked, tmp_path))
    sites.write(tmp_path / "true" / "bern.pub", (tmp_path / "bern.pub").read_text())
    sites.write(tmp_path / "true" / "chur.pub", (tmp_path / "chur.pub").read_text())
    known = {"peers": ["true/bern.pub", "true/chur.pub"]}
    transport.sites["basel"] = sites.site(tmp_path, "basel", {"tell": ["label_counts"]}, **known)
    assert played(asked, tmp_path, sites.sites_file(tmp_path)).state == "completed"
    write_keys(tmp_path / "server.key", tmp_path / "server.pub", "bern")
    (tmp_path / "bern.pub").write_text((tmp_path / "server.pub").read_text())
    shutil.rmtree(tmp_path / "sites")
    with pytest.raises(RunFailed, match=r"key of bern.*bern.pub"):
        played(asked, tmp_path, sites.sites_file(tmp_path))


@pytest.mark.ci
def test_a_peer_can_use_its_model(joined: Any, tmp_path: Path) -> None:
    asked = experiment(**RING)
    transport = joined(sites.shared_out(asked, tmp_path))
    site = transport.sites["chur"]
    with pytest.raises(SettingError, match="gossip peers have one"):
        export_own_model(site, tmp_path / "model")
    played(asked, tmp_path, sites.sites_file(tmp_path))
    folder = export_own_model(site, tmp_path / "model")
    samples = np.load(tmp_path / "chur.npz")["x"][:5]
    found = predict(folder, samples)
    weights = own_model(transport, "chur")
    assert found.classes == tuple(map(str, range(10)))
    first = weights[: 64 * 8].view(8, 64) @ torch.from_numpy(samples).reshape(5, -1).T
    hidden = (first + weights[64 * 8 : 64 * 8 + 8, None]).relu()
    last = weights[64 * 8 + 8 : 64 * 8 + 8 + 80].view(10, 8) @ hidden + weights[-10:, None]
    assert np.allclose(found.probabilities, last.T.softmax(1), atol=1e-5)


COMPLETE: dict[str, Any] = {"federation": {"mode": "gossip", "rounds": 3}, "gossip": {"topology": "line"}}
"""Of three peers: basel and chur hear bern, who hears both."""


def asking(folder: Path, offer: Offer | None = None, keys: Any = None, **site: Any) -> sites.Asking:
    """A server that asks basel; keys: that it names, by files."""
    np.savez(folder / "basel.npz", x=np.zeros((30, 8, 8), np.float32), y=np.arange(30) % 10)
    for name in (*sites.NAMES[1:], "server"):
        if not (folder / f"{name}.key").exists():
            write_keys(folder / f"{name}.key", folder / f"{name}.pub", name)
    there = sites.site(folder, "basel", **site)
    offer = offer or sites.offer_to(sites.NAMES, **COMPLETE, training={"steps": 1})
    named = tuple((folder / f"{name}.pub").read_text().strip() for name in keys or sites.NAMES)
    return sites.Asking(there, offer, keys=named)


@pytest.mark.ci
def test_no_request_reveals_a_model_to_the_server(tmp_path: Path) -> None:
    server = asking(tmp_path)
    for receivers in ([], [2], [1, 2], [1, 1], [0], [3]):
        answer = server.ask({"kind": "peer trains", "round": 0}, receivers=receivers)
        assert "the receivers of this peer are [1], not " in answer.reply["refused"]
    sealed = server.ask({"kind": "peer trains", "round": 0}, receivers=[1])
    assert sealed.reply["keys"].keys() == {"1"}
    for answer in (
        server.train(),
        server.train(reduce="gather"),
        server.site.answer(step_request(0), {**server.own, "heard": 0, "log": ""}),
        server.ask({"kind": "measure", "round": 1}),
        server.ask({"kind": "peer trains", "round": -1}, receivers=[1]),
        server.ask({"kind": "peer trains", "round": 3}, receivers=[1]),
    ):
        assert (answer.message, [*answer.reply]) == (b"", ["refused"])
    assert server.ask({"kind": "peer trains", "round": 0}, receivers=[1]) == sealed


KEYS_NAMED: dict[str, tuple[tuple[str, ...], str]] = {
    "of another": (("basel", "server", "chur"), "names another key of bern than bern.pub"),
    "of the site": (("server", "bern", "chur"), "names another key of basel than basel.pub"),
    "one for two": (("basel", "server", "server"), "names one key for bern and chur"),
    "too few": (("basel", "bern"), "other participants than the experiment"),
}


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("peers", [None, ["bern.pub", "chur.pub"]])
@pytest.mark.parametrize(("keys", "reason"), KEYS_NAMED.values(), ids=KEYS_NAMED)
def test_a_key_belongs_to_one_participant(keys: Any, reason: str, peers: Any, tmp_path: Path) -> None:
    """Without files of the persons, as the server named it first."""
    known = {} if peers is None else {"peers": peers}
    if keys != ("basel", "server", "server"):
        assert "joined" in asking(tmp_path, **known).reply
    elif peers:
        reason = "names another key of bern than bern.pub"
    assert reason in asking(tmp_path, keys=keys, **known).reply["refused"]


@pytest.mark.release
def test_a_peer_that_was_killed_within_a_round_merges_what_it_sent(joined: Any, tmp_path: Path) -> None:
    """With noise, which cannot be drawn again."""
    asked = experiment(**RING, privacy={"epsilon": 8.0, "unit": "sample"})
    transport = joined(sites.shared_out(asked, tmp_path))
    usual = transport.answered

    def answered(name: str, request: Request) -> Answer | str:
        transport.sites[name] = sites.site(tmp_path, name, {"epsilon": 8.0})  # a new process for every request
        found = usual(name, request)
        assert usual(name, request) == found
        return found

    transport.answered = answered
    found = played(asked, tmp_path, sites.sites_file(tmp_path))
    assert (found.state, [record.messages for record in found.records]) == ("completed", [6, 6, 6])
