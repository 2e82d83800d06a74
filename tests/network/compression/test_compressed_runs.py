"""Runs with compression: error feedback, CHOCO-SGD, traffic, attacks, and what is refused."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pytest
import torch
from torch import Tensor

from fedgen import Experiment, Result, SettingError, registry
from fedgen.aggregation.mean import Mean
from fedgen.contracts import Aggregation, Context, Rows
from fedgen.federation import Federation
from fedgen.network.compression.base import Coding
from fedgen.server.run.loop_choice import check_federation
from fedgen.server.store.checkpoint import load_newest
from fedgen.server.store.logs import read_lines

Tiny = Callable[..., Experiment]
Run = Callable[..., Result]
TOP = {"name": "top_k", "fraction": 0.02}
K, TOP_BYTES, DENSE_BYTES = 13, 4 * 13 + 17, 4 * 650
GOSSIP: dict[str, Any] = {"federation": {"mode": "gossip"}, "gossip": {"topology": "ring"}}
DIRECTED_RING = {"name": "file", "directed": True, "edges": [[peer, (peer + 1) % 12] for peer in range(12)]}
SHIFT = np.roll(np.eye(12), 1, axis=1)
COMPRESSORS = [name for name in registry.members("compression") if name != "none"]


def model_in(folder: Path) -> Tensor:
    loaded = load_newest(folder)
    assert loaded is not None
    return loaded[0].state["model"]


@pytest.mark.ci
def test_only_what_clients_and_peers_send_is_compressed(tiny: Tiny, run_in: Run) -> None:
    server = run_in(tiny(training={"compression": TOP}), "server")
    assert {(record.bytes.up, record.bytes.down) for record in server.records} == {(4 * TOP_BYTES, 4 * DENSE_BYTES)}
    peers = run_in(tiny(training={"compression": TOP}, **GOSSIP))
    assert {record.bytes.up for record in peers.records} == {24 * TOP_BYTES}


@pytest.mark.parametrize(
    ("compression", "gossip", "step"),
    [
        ("qsgd", {}, 1),
        ("qsgd", {"self_weight": 0.0}, 0.5),
        ("qsgd", {"consensus_step": 0.3}, 0.3),
        ({"name": "qsgd", "levels": 63}, {"self_weight": 0.0}, 1),
        ({"name": "qsgd", "levels": 1}, {}, 0.2),
        ({"name": "top_k", "fraction": 0.1}, {}, 0.4),
        ("power_sgd", {}, 0.2),
        ("qsgd", {"topology": DIRECTED_RING}, 0.27),
        ("sign", {"topology": DIRECTED_RING}, 0.2),
        ({"name": "qsgd", "levels": 63}, {"topology": DIRECTED_RING}, 1),
        ("qsgd", {"topology": 0.5 * np.eye(12) + 0.45 * SHIFT + 0.05 * SHIFT.T}, 0.27),
        ("qsgd", {"topology": 0.5 * np.eye(12) + 0.25 * SHIFT + 0.25 * SHIFT.T}, 1),
        ("qsgd", {"clock": "events"}, 1),
    ],
)
def test_the_default_consensus_step_follows_the_compressor_and_the_mixing(compression, gossip, step, tiny):
    experiment = tiny(training={"compression": compression}, **GOSSIP).replace(gossip=gossip)
    assert Federation(experiment).experiment.gossip.consensus_step == step


@pytest.mark.parametrize("timing", [{"stragglers": 0.25}, {"inbox": 0.5}, {"training_ticks": [1, 9]}, {"step_s": 1}])
def test_the_default_consensus_step_is_small_if_peers_may_merge_more_often_than_they_send(timing, tiny):
    experiment = tiny(training={"compression": "qsgd"}, **GOSSIP)
    asynchronous = experiment.replace(gossip={"clock": "events"}, virtual_time=timing)
    assert Federation(asynchronous).experiment.gossip.consensus_step == 0.2


@pytest.mark.ci
def test_a_neighbour_that_missed_a_message_gets_the_next_one_uncompressed(tiny: Tiny, run_in: Run) -> None:
    first, second = run_in(tiny(training={"compression": TOP}, faults={"loss": 0.3}, **GOSSIP)).records
    lost = 24 - first.bytes.down // TOP_BYTES
    assert lost > 0
    assert (first.bytes.up, second.bytes.up) == (24 * TOP_BYTES, lost * DENSE_BYTES + (24 - lost) * TOP_BYTES)


@dataclass(frozen=True, kw_only=True)
class Watching(Mean):
    """A mean that keeps the models or updates that it receives."""

    linear: ClassVar[bool] = False
    seen: ClassVar[list[tuple[Context, Tensor]]] = []

    def batched(self) -> None:
        return None

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        self.seen.append((context, updates.collect().clone()))
        return super().aggregate(updates, weights, context)


@pytest.fixture
def seen(registered: Callable[..., Any]) -> list[tuple[Context, Tensor]]:
    registered("rule", "watching")(Watching)
    Watching.seen.clear()
    return Watching.seen


@pytest.mark.ci
@pytest.mark.release(unless=["dba", "fang_trimmed_mean", "forged", "gradient_ascent", "label_flip"])
@pytest.mark.parametrize("attack", sorted(registry.members("attack").keys() - {"none", "dissensus"}))
def test_no_attack_sends_more_than_the_encoding_holds(attack: str, tiny: Tiny, run_in: Run, seen: list[Any]) -> None:
    result = run_in(
        tiny(
            training={"compression": TOP},
            federation={"cohort": 12, "rounds": 1},
            aggregation={"rule": "watching", "f": 2},
            byzantine={"attack": attack, "clients": 2},
        )
    )
    assert (seen[-1][1] != 0).sum(1).max() <= K
    assert result.records[0].bytes.up == 12 * TOP_BYTES


@pytest.mark.ci
@pytest.mark.parametrize(("attack", "each"), [("sign_flip", False), ("alie", False), ("alie", True)])
def test_a_byzantine_peer_changes_k_coordinates_per_message(
    attack: str, each: bool, tiny: Tiny, run_in: Run, seen: list[tuple[Context, Tensor]]
) -> None:
    byzantine = {"attack": attack, "clients": [1], "per_neighbour": each}
    tables = {"federation": {"mode": "gossip", "rounds": 3}, "gossip": {"topology": "complete"}}
    run_in(tiny(training={"compression": TOP}, aggregation={"rule": "watching"}, byzantine=byzantine, **tables))
    copies = [rows[0] + context.reference for context, rows in seen if 0 not in context.clients]
    changed = (torch.stack(copies).diff(dim=0).abs() > 1e-5).sum(1)
    assert changed.tolist() == [K, K]


@pytest.mark.ci
@pytest.mark.parametrize("rule", registry.members("rule"))
def test_every_rule_takes_compressed_updates(rule: str, tiny: Tiny, run_in: Run) -> None:
    compression = COMPRESSORS[len(rule) % len(COMPRESSORS)]
    tables = {"aggregation": {"rule": rule, "f": 1}, "byzantine": {"attack": "ipm", "clients": 1}}
    result = run_in(tiny(training={"compression": compression}, federation={"cohort": 8, "rounds": 1}, **tables))
    assert result.state == "completed"
    assert 0 < result.records[0].bytes.up < 8 * DENSE_BYTES / 3


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["shape", "round", "duplicate", "truncated", "garbled"])
def test_a_forged_message_rejects_its_sender(kind: str, tiny: Tiny, run_in: Run, tmp_path: Path) -> None:
    byzantine = {"attack": {"name": "forged", "kind": kind}, "clients": [2]}
    run_in(tiny(training={"compression": TOP}, federation={"cohort": 12, "rounds": 1}, byzantine=byzantine))
    events = read_lines(tmp_path / "run" / "events.jsonl")
    assert [event["client"] for event in events if event["event"] == "rejected"] == [2]


class Transformer(torch.nn.Module):
    """One encoder layer over the eight rows of a digit."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = torch.nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)
        self.head = torch.nn.Linear(64, 10)

    def forward(self, x: Tensor) -> Any:
        return self.head(self.encoder(x.reshape(-1, 8, 8)).flatten(1))


CNN, TRANSFORMER = {"name": "cnn", "channels": [8], "hidden": 32}, {"name": f"{__name__}:Transformer"}


@pytest.mark.ci
@pytest.mark.release(unless=["random_k-model2"])
@pytest.mark.parametrize(
    ("name", "model"), [*((name, CNN) for name in COMPRESSORS), ("power_sgd", TRANSFORMER), ("top_k", TRANSFORMER)]
)
def test_convolutional_networks_and_transformers_learn(name: str, model: Any, tiny: Tiny, run_in: Run) -> None:
    compression = {"name": name, "fraction": 0.2} if name.endswith("_k") else name
    training = {
        "compression": compression,
        "steps": 4,
        "optimizer": {"name": "adam", "lr": 0.02},
        "engine": "sequential",
    }
    result = run_in(tiny(model=model, training=training, data={"clients": 2}, federation={"rounds": 20, "cohort": 2}))
    assert (result.metrics["accuracy"] or 0) > 0.5


class Nonzero:
    """A custom compressor with messages of varying length: the positive values in float16, after a mask."""

    lengths: ClassVar[list[int]] = []

    def encode(self, update: Tensor, coding: Coding) -> bytes:
        message = np.packbits(update.numpy() > 0).tobytes() + update[update > 0].half().numpy().tobytes()
        self.lengths.append(len(message))
        return message

    def decode(self, message: bytes, coding: Coding) -> Tensor:
        mask = np.unpackbits(np.frombuffer(message[:82], np.uint8), count=650).astype(bool)
        update = np.zeros(650, np.float32)
        update[mask] = np.frombuffer(message[82:], np.float16)
        return torch.from_numpy(update)


class Wrong(Nonzero):
    def encode(self, update: Tensor, coding: Coding) -> Any:
        return update


@pytest.mark.ci
def test_custom_messages_are_counted_by_their_length(tiny: Tiny, run_in: Run) -> None:
    Nonzero.lengths.clear()
    result = run_in(tiny(training={"compression": f"{__name__}:Nonzero"}))
    assert len(set(Nonzero.lengths)) > 1
    assert sum(record.bytes.up for record in result.records) == sum(Nonzero.lengths)
    with pytest.raises(Exception, match=r"training.compression failed: .*Wrong.encode .*bytes"):
        run_in(tiny(training={"compression": f"{__name__}:Wrong"}), "wrong")


@pytest.mark.parametrize(
    ("tables", "reason"),
    [
        ({"training": {"method": "spsa", "steps": None}}, "sends no model updates"),
        ({"privacy": {"sums": "secure"}}, "masks every coordinate"),
        ({"privacy": {"epsilon": 4.0}}, "can exceed the clipping norm"),
        ({"privacy": {"release": "central"}}, "can exceed the clipping norm"),
        ({**GOSSIP, "gossip": {"topology": "one_peer_exponential"}}, "choose a fixed gossip.topology"),
        ({**GOSSIP, "gossip": {"clock": "events", "protocol": "pull"}}, "neighbours need every message"),
        ({"runtime": {"sites": "sites.toml", "backend": "auto"}}, "training.compression .* outside simulations"),
    ],
)
def test_settings_incompatible_with_compression_are_refused(tables: dict[str, Any], reason: str, tiny: Tiny) -> None:
    with pytest.raises(SettingError, match=reason):
        check_federation(tiny(**tables).replace(training={"compression": TOP}))
