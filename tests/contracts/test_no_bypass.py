"""Under a robust rule, no field of any method's messages gives a Byzantine minority unbounded influence."""

import re
from dataclasses import dataclass, replace

import pytest
import torch
from cases import in_ci
from paths import ROOT
from safetensors.torch import load_file

from fedgen import registry, resume
from fedgen.aggregation.median import Median
from fedgen.aggregation.side_channels import cap_weights
from fedgen.aggregation.voices import Voices
from fedgen.attacks.base import BaseAttack
from fedgen.contracts import Broadcast, Inbox, Update
from fedgen.errors import FedgenError, SettingError
from fedgen.federation import Federation
from fedgen.geometry.pooling import robust_pooled
from fedgen.geometry.statistics import Scatter, Statistics, statistics_of
from fedgen.methods.sgd import LocalSgd
from fedgen.methods.wrapper import MethodWrapper
from fedgen.parameters import Layout
from fedgen.rows import LocalRows

pytestmark = pytest.mark.usefixtures("brief_features")

WEIGHT = "(weight)"
LARGE = 3e3


@dataclass(frozen=True, kw_only=True)
class OneField(BaseAttack):
    """Sends large numbers in one tensor of the message. With a large weight, it shifts the first tensor a little."""

    field: str = ""

    def corrupt(self, rows, attack_context):
        sent, columns = rows.collect().clone(), attack_context.context.layout.columns
        if self.field == WEIGHT:
            sent[attack_context.byzantine, next(iter(columns.values()))[0]] += 1
            return (
                LocalRows(sent),
                torch.where(attack_context.byzantine, 1e8, attack_context.weights),
                attack_context.memory,
            )
        if self.field in columns:
            sent[attack_context.byzantine, columns[self.field][0]] = LARGE
        return LocalRows(sent), attack_context.weights, attack_context.memory


BATCH_NORM = {"name": "mlp", "hidden": [4], "norm": "batch"}
GAN = {"name": "gan", "networks": {"name": "mlp", "hidden": [4]}, "latent": 2}
GOSSIP = {"federation": {"mode": "gossip"}, "gossip": {"topology": "complete", "mixing": "metropolis_hastings"}}


def tables_of(method):
    """Return a setting in which the method sends every kind of tensor that it can."""
    if method == "ggeur":
        return {"model": {"name": "logistic"}, "training": {"wrappers": [{"name": "ggeur", "target": 20}]}}
    if method in registry.members("wrapper"):
        return {"model": BATCH_NORM, "training": {"wrappers": [method]}}
    if registry.declared_class("method", method).traits.alternating:
        return {"model": GAN, "training": {"method": {"name": method, "classifiers": [], "judged": 20}}}
    if method == "flower":
        training = {"method": {"name": method, "app": "flower_client:app"}, "steps": None, "batch_size": 32}
        return {"model": BATCH_NORM, "training": training, "data": {"clients": 7, "partition": "dirichlet"}}
    return {"model": BATCH_NORM, "training": {"method": method}}


def fields_of(federation):
    """Return the weight, the first tensor of each kind in a round's message, and every tensor of a setup message."""
    method = federation.method
    state = method.initial_state(0)
    layout = federation.sent_layout(method.broadcast(state, 0).reply_layout)
    setup = [
        name for round in range(-method.setup_rounds, 0) for name in method.broadcast(state, round).reply_layout.shapes
    ]
    return list(
        dict.fromkeys([WEIGHT, next(iter(layout.shapes)), *sorted(layout.statistics), *layout.appended, *setup])
    )


def assert_bounded(tiny, run_in, tables, rule="geometric_median", wrappers=(), f=1):
    federation = {"rounds": 3, "evaluate_every": 3, **tables.get("federation", {"cohort": 1.0})}

    def experiment(field):
        return tiny(
            **{"data": {"clients": 7}, **tables, "federation": federation},
            aggregation={"rule": rule, "wrappers": list(wrappers), "f": f},
            byzantine={"attack": {"name": f"{__name__}:OneField", "field": field}, "clients": [2]},
        )

    def model(field):
        result = run_in(experiment(field), f"run-{field}")
        assert not any(record.skipped for record in result.records), field
        return torch.cat(
            [value.flatten() for value in load_file(result.folder / "model.safetensors").values()]
        ).double()

    clean = model("")
    for field in fields_of(Federation(experiment(""))):
        assert (model(field) - clean).norm() < 0.5 * clean.norm(), field


REFUSING = [name for name in registry.members("method") if not registry.declared_class("method", name).traits.gradients]
METHODS = [name for name in (*registry.members("method"), *registry.members("wrapper")) if name not in REFUSING]
METHODS.remove("local")  # which sends nothing, and refuses every rule


@pytest.mark.ci
@pytest.mark.release(unless=["ditto"])
@pytest.mark.parametrize("method", [name for name in METHODS if name != "exact_diffusion"])  # which needs peers
def test_each_field_of_each_method_in_a_star(method, tiny, run_in, user_module):
    user_module("flower_client", FLOWER_CLIENT)
    assert_bounded(tiny, run_in, tables_of(method))


@pytest.mark.ci
@pytest.mark.release(unless=["sgd"])
@pytest.mark.parametrize("method", in_ci(METHODS, "sgd", "fedsyn", "ggeur"))
def test_each_field_of_each_method_in_gossip(method, tiny, run_in, user_module):
    user_module("flower_client", FLOWER_CLIENT)
    if "gossip" not in Federation(tiny(**tables_of(method))).method.modes:
        with pytest.raises(SettingError, match=r"gossip.: it needs a server"):
            run_in(tiny(**tables_of(method), **GOSSIP))
    else:
        assert_bounded(tiny, run_in, tables_of(method) | GOSSIP)


FLOWER_CLIENT = """
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

app = ClientApp()


@app.train()
def train(message, context):
    metrics = MetricRecord({"num-examples": 10})
    return Message(RecordDict({"arrays": message.content["arrays"], "metrics": metrics}), reply_to=message)
"""


@pytest.mark.release
@pytest.mark.parametrize(
    "wrapper", ["delta_sum", "variance_correction", {"name": "variance_correction", "policy": "paper"}]
)
def test_each_field_under_the_wrappers_of_gossip(wrapper, tiny, run_in):
    assert_bounded(tiny, run_in, {"model": BATCH_NORM, **GOSSIP}, wrappers=[wrapper])


@pytest.mark.release
def test_each_field_under_clipping_around_the_mean(tiny, run_in):
    assert_bounded(tiny, run_in, {"model": BATCH_NORM}, "mean", ["arc"])


@pytest.mark.parametrize("method", [name for name in REFUSING if name != "flower_app"])
def test_a_method_that_applies_no_rule_refuses_one(method, tiny):
    table = {"name": "table", "path": str(ROOT / "examples/patients.csv"), "ignore": ["ward", "hospital"]}
    method = {"name": "spsa", "shared": False} if method == "spsa" else method  # a rule would imply shared directions
    with pytest.raises(SettingError, match=r"aggregation.rule"):
        Federation(tiny(data={"dataset": table}, training={"method": method}, aggregation={"rule": "median"}))


@dataclass(frozen=True, kw_only=True)
class Summing(MethodWrapper):
    def broadcast(self, state, round):
        return replace(self.inner.broadcast(state, round), reduce="sum")

    def server_update(self, state, inbox, round):
        return {"model": state["model"] + inbox.aggregate.float() / len(inbox.clients)}


@pytest.mark.ci
def test_a_custom_exchange_that_bypasses_the_rule_is_refused(tiny, run_in):
    training = {"wrappers": [Summing]}
    with pytest.raises(FedgenError, match=r"bypasses aggregation.rule.*aggregation.scope"):
        run_in(tiny(training=training, aggregation={"rule": "median"}))
    assert run_in(tiny(training=training, aggregation={"rule": "median", "scope": "update"}), "other").rounds == 2


def test_private_ggeur_statistics_are_refused_under_a_robust_rule(tiny):
    ggeur = {"name": "ggeur", "epsilon": 5.0, "clip": 1.0}
    with pytest.raises(SettingError, match="cannot check them"):
        Federation(tiny(training={"wrappers": [ggeur]}, aggregation={"rule": "median"}))


def test_an_error_cannot_hide_in_the_field_with_the_smaller_values():
    layout = Layout({"update": (200,)}).extended(control=(200,))
    rows = torch.randn(15, 400, generator=torch.Generator().manual_seed(0))
    rows[:, 200:] *= 1000
    rows[:3, :200] += 300 * torch.eye(3).repeat_interleave(67, 1)[:, :200]
    aggregate = Voices()(rows, f=3, layout=layout).aggregate
    assert aggregate[:200].norm() < 8
    assert 100 < aggregate[200:].std() < 500


@pytest.mark.ci
@pytest.mark.parametrize("method", ["scaffold", "feddyn"])
def test_the_robust_form_of_a_method_equals_the_published_one_under_the_mean(method, tiny, run_in):
    def model(name, **aggregation):
        experiment = tiny(
            training={"method": method, "steps": 3},
            federation={"rounds": 4, "cohort": 1.0},
            aggregation={"weights": "equal", **aggregation},
        )
        return load_file(run_in(experiment, name).folder / "model.safetensors")

    torch.testing.assert_close(model("robust", wrappers=[{"name": "clip", "radius": 1e6}]), model("plain"))


def test_the_rules_error_does_not_accumulate_in_the_control_variate(tiny):
    method = Federation(tiny(training={"method": "scaffold"}, aggregation={"rule": "median"})).method
    state = method.initial_state(0)
    everyone, biased = torch.arange(12), torch.ones(method.broadcast(state, 0).reply_layout.size)
    for round in range(5):
        aggregation = Median()(biased[None])
        inbox = Inbox(everyone, torch.ones(12).double(), None, lambda aggregation=aggregation: aggregation)
        state = method.server_update(state, inbox, round)
    assert state["control"].unique().tolist() == [1.0]


def test_weights_are_capped_even_without_a_declared_bound():
    assert cap_weights(torch.tensor([1.0, 2.0, 3.0, 4.0, 1e9]), 0).max() == 4


def test_a_covariance_with_a_small_trace_cannot_be_large():
    generator = torch.Generator().manual_seed(0)
    honest = [statistics_of(torch.randn(30, 4, generator=generator), torch.zeros(30).long(), 1) for _ in range(5)]
    indefinite = 1e6 * (1 - torch.eye(4, dtype=torch.float64))
    forged = Statistics(honest[0].counts, honest[0].means, (Scatter(honest[0].means[:0], indefinite),))
    values = torch.linalg.eigvalsh(robust_pooled([forged, *honest]).statistics.covariance(0))
    assert 0.3 < values.min() < values.max() < 3


def test_a_false_class_mean_of_ordinary_length_moves_the_pool_little():
    generator = torch.Generator().manual_seed(0)
    honest = [statistics_of(10 + torch.randn(30, 4, generator=generator), torch.zeros(30).long(), 1) for _ in range(5)]
    forged = replace(honest[0], counts=3 * honest[0].counts, means=-2 * honest[0].means)
    assert (robust_pooled([forged, *honest], by_class=True).statistics.means - 10).abs().max() < 0.5


@dataclass(frozen=True, kw_only=True)
class FalseLoss(LocalSgd):
    def client_update(self, broadcast: Broadcast, block) -> Update:
        update = super().client_update(broadcast, block)
        return replace(update, metrics={"train_loss": update.metrics["train_loss"] + 1e6 * (block.clients == 0)})


@pytest.mark.ci
def test_one_client_cannot_set_the_metric_that_stops_the_run(tiny, run_in):
    experiment = tiny(
        training={"method": FalseLoss},
        federation={"cohort": 1.0, "stop": {"on": "train_loss"}},
        aggregation={"rule": "median"},
    )
    assert run_in(experiment).metrics["train_loss"] < 3


@pytest.mark.release
def test_false_statistics_cost_no_accuracy_and_stored_runs_keep_their_aggregation(tiny, run_in):
    def experiment(rounds, **aggregation):
        return tiny(
            data={"clients": 15},
            model={"name": "mlp", "hidden": [32], "norm": "batch"},
            federation={"rounds": rounds, "cohort": 1.0, "evaluate_every": rounds},
            aggregation={"rule": "voices", "f": 3, **aggregation},
            byzantine={"attack": "statistics", "clients": 3},
        )

    unprotected = run_in(experiment(40, scope="update"), "unprotected")
    assert unprotected.metrics["accuracy"] < 0.5 < 0.75 < run_in(experiment(40)).metrics["accuracy"]
    stored = run_in(experiment(20, scope="update"), "stored").folder
    resolved = stored / "resolved.toml"
    resolved.write_text(re.sub(r'scope = "update"\n', "", resolved.read_text()))
    assert resume(stored, rounds=40).sha256 == unprotected.sha256


@pytest.mark.parametrize("length", [1.0, 1e6, 1e-6])
def test_attackers_that_claim_every_class_do_not_outvote_the_holders_under_label_skew(length):
    generator = torch.Generator().manual_seed(0)
    centres = 5 * torch.eye(10)

    def statistics(labels, shift=0, scale=1.0):
        y = torch.tensor(labels).repeat(20)
        return statistics_of(scale * (centres[y - shift] + 0.1 * torch.randn(len(y), 10, generator=generator)), y, 10)

    honest = [statistics([client, (client + 1) % 10]) for client in range(10)]
    forged = [statistics(list(range(10)), 3, length)] * 3
    pool = robust_pooled([*forged, *honest], by_class=True).statistics
    assert (pool.means - centres).norm(dim=1).max() < 0.3
    assert pool.counts.min() >= 40
    assert max(pool.covariance(label).trace() for label in range(10)) < 0.3
    assert robust_pooled([*forged, *honest]).statistics.means.norm(dim=1).max() < 15


def test_attackers_cannot_get_most_of_the_weight_by_copying_the_largest_client():
    weights = cap_weights(torch.tensor([1e9] * 3 + [500.0] + [50.0] * 11), f=3)
    assert weights[:3].sum() < weights.sum() / 3


@pytest.mark.ci
@pytest.mark.parametrize("tables", [{"federation": {"cohort": 1.0}}, GOSSIP], ids=["star", "gossip"])
def test_equal_weights_ignore_what_an_attacker_reports(tables, tiny, run_in):
    byzantine = {"attack": {"name": f"{__name__}:OneField", "field": WEIGHT}, "clients": [2]}
    result = run_in(tiny(**tables, aggregation={"weights": "equal"}, byzantine=byzantine))
    assert abs(load_file(result.folder / "model.safetensors")["1.weight"].mean()) < 0.3


@pytest.mark.ci
def test_reported_weights_in_gossip(tiny, run_in):
    byzantine = {"attack": {"name": f"{__name__}:OneField", "field": WEIGHT}, "clients": [2]}
    aggregation = {"weights": "samples", "wrappers": [{"name": "clip", "radius": 100.0}]}
    tables = {**GOSSIP, "gossip": {"topology": "complete"}}
    result = run_in(tiny(**tables, aggregation=aggregation, byzantine=byzantine))
    assert abs(load_file(result.folder / "model.safetensors")["1.weight"].mean()) < 0.3


@pytest.mark.release
@pytest.mark.parametrize(("f", "wrappers"), [(0, ["clip"]), (1, ["clip", "variance_correction"])])
def test_each_field_under_clipping_on_a_ring(f, wrappers, tiny, run_in):
    tables = {"model": BATCH_NORM, **GOSSIP, "gossip": {"topology": "ring"}}
    assert_bounded(tiny, run_in, tables, "mean", wrappers, f)


@pytest.mark.ci
@pytest.mark.parametrize("clock", ["rounds", "events"])
def test_a_returning_peer_does_not_copy_an_attackers_model(clock, tiny, run_in):
    experiment = tiny(
        data={"clients": 8},
        federation={"mode": "gossip", "rounds": 10},
        gossip={"topology": "complete", "clock": clock},
        faults={"churn": 0.15, "away": 1},
        aggregation={"rule": "median", "f": 2},
        byzantine={"attack": {"name": f"{__name__}:OneField", "field": "1.weight"}, "clients": 2},
    )
    assert max(record.metrics.get("consensus_distance", 0) for record in run_in(experiment).records) < 10
