"""Rules and searches that weigh the inboxes of a block together give each inbox the result that it has alone."""

from dataclasses import dataclass

import numpy as np
import pytest
import torch
from tracer import Tracer

from fedgen import registry
from fedgen.aggregation.flag import Flag
from fedgen.aggregation.voices import Voices
from fedgen.clients.gossip import inbox_attacks, merging
from fedgen.contracts import Context
from fedgen.server.rounds.gossip import merge_workers

RULES = [
    ("voices", {}),
    ("voices", {"spare_aligned": True, "rescale": True}),
    ("flag", {}),
    ("flag", {"form": "weighted"}),
    ("flag", {"form": "paper", "regularisation": 1.0}),
    ("krum", {}),
    ("multi_krum", {}),
    ("geometric_median", {}),
    ("cs_plus", {}),
]
GOSSIP = {"federation": {"mode": "gossip"}, "gossip": {"topology": {"name": "k_regular", "degree": 6}}}


def inboxes():
    """Return [k, 7, 20]: ordinary inboxes, and ones with zeros, copies, a distant row and a low rank."""
    rows = np.random.default_rng(0).normal(size=(8, 7, 20))
    rows[1] = 0
    rows[2] = rows[2, 0]
    rows[3, :3] = rows[3, 3:].mean(0)
    rows[4, 0] *= 1e9
    rows[5, :, 2:] = 0
    rows[6, 0] = 0
    return rows


@pytest.mark.ci
@pytest.mark.parametrize(("name", "parameters"), RULES)
def test_the_result_for_an_inbox_does_not_depend_on_its_batch(name, parameters):
    rule, rows = registry.build("rule", name, parameters), inboxes()
    grams = rows @ rows.mT
    context = Context.of_rows(torch.from_numpy(rows[0]), f=2)
    together = rule.weigh_batch(grams, context)
    assert np.isfinite(together.coefficients).all()
    for place, gram in enumerate(grams):
        np.testing.assert_equal(vars(together.of(place)), vars(rule.weigh(gram, np.ones(7), context)))


def optimised(attack):
    return {"byzantine": {"clients": 2, "per_neighbour": True, "attack": {"name": attack, "optimize": True}}}


@pytest.mark.ci
@pytest.mark.release(unless=["aggregation3-tables3"])
@pytest.mark.parametrize(
    ("aggregation", "tables"),
    [
        ({"rule": "auto"}, optimised("alie")),
        ({"rule": "krum"}, optimised("ipm")),
        ({"rule": "cs_plus"}, optimised("veiled")),
        ({"rule": "flag"}, optimised("constrained_backdoor")),
        (
            {"rule": {"name": "flag", "form": "weighted"}, "wrappers": ["variance_correction"]},
            {"model": {"name": "mlp", "hidden": [8], "norm": "batch"}, "faults": {"loss": 0.4}},
        ),
    ],
)
def test_a_run_has_the_hash_of_one_that_merges_each_inbox_alone(aggregation, tables, tiny, run_in, monkeypatch):
    experiment = tiny(**GOSSIP, aggregation={**aggregation, "f": 1}, **tables)
    together = run_in(experiment)
    monkeypatch.setattr(merging, "weighing_rule", lambda *_: None)
    monkeypatch.setattr(inbox_attacks, "batched_rule", lambda _: None)
    alone = run_in(experiment, "alone")
    assert together.sha256 == alone.sha256
    assert together.records[-1].aggregation == alone.records[-1].aggregation


def count_batches(rule, monkeypatch):
    sizes, weigh_batch = [], rule.weigh_batch

    def counting(self, grams, context):
        sizes.append(len(grams))
        return weigh_batch(self, grams, context)

    monkeypatch.setattr(rule, "weigh_batch", counting)
    return sizes


@pytest.mark.release
def test_a_block_takes_one_call_and_its_searches_eight(tiny, run_in, monkeypatch):
    sizes = count_batches(Flag, monkeypatch)
    run_in(tiny(**GOSSIP, aggregation={"rule": "flag", "f": 2}, **optimised("alie")))
    assert len(sizes) == 2 * (8 + 1)
    assert sizes[8] == 12


@dataclass(frozen=True, kw_only=True)
class OnlyTheFirst(Voices):
    def weigh(self, gram, weights, context):
        weighing = super().weigh(gram, weights, context)
        weighing.coefficients[1:] = 0
        return weighing


@pytest.mark.release
def test_a_custom_subclass_gets_one_inbox_at_a_time(tiny, run_in, monkeypatch):
    sizes = count_batches(Voices, monkeypatch)
    result = run_in(tiny(**GOSSIP, aggregation={"rule": OnlyTheFirst, "f": 1}))
    assert set(sizes) == {1}
    assert result.records[-1].aggregation["excluded"] == 5


@pytest.mark.release
@pytest.mark.parametrize("norm", ["none", "batch"])
def test_a_gpu_is_waited_for_as_often_with_more_inboxes(norm, tiny, run_in, monkeypatch):
    waits, merge_peers = [], merge_workers.merge_peers

    def counting(*arguments):
        with tracer.counting() as counts:
            report = merge_peers(*arguments)
        waits.append(counts.syncs)
        return report

    monkeypatch.setattr(merge_workers, "merge_peers", counting)
    model = {"name": "mlp", "hidden": [8], "norm": norm}
    with Tracer() as tracer:
        for clients in (8, 16):
            tables = {"data": {"clients": clients}, "training": {"device": "cuda", "block": clients}}
            run_in(tiny(**GOSSIP, **tables, model=model, aggregation={"rule": "auto", "f": 1}), str(clients))
    assert waits[1] == waits[3] <= 4
