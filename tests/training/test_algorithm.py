"""Algorithms in two functions: `training.fit` and `training.server`."""

import re
from copy import deepcopy
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from paths import ROOT
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import prune
from torch.utils.data import TensorDataset

import fedgen
from fedgen import Experiment, FedgenError, SettingError
from fedgen.custom.state_tree import decode_tree, encode_tree
from fedgen.methods import server_step

SIZES, LR = (9, 20, 6, 13), 0.1
SEEN = []


@pytest.fixture(autouse=True)
def forget():
    SEEN.clear()


def part(seed, size):
    y = torch.arange(size) % 3
    return TensorDataset(torch.randn(size, 4, generator=torch.Generator().manual_seed(seed)) + 2 * torch.eye(4)[y], y)


def data():
    return {"train": [part(*each) for each in enumerate(SIZES)], "test": [part(9 + each, 30) for each in range(4)]}


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Tanh(), nn.Linear(5, 3))


def experiment(training, **tables):
    base = {
        "data": {"dataset": data, "validation": 0},
        "model": {"name": network},
        "training": {"batch_size": 32, "optimizer": {"lr": LR}, **training},
        "federation": {"rounds": 3, "cohort": 1.0},
        "runtime": {"backend": "serial"},
        "tracking": {"report": False},
    }
    return Experiment(**{name: base.get(name, {}) | tables.get(name, {}) for name in base | tables})


def step(model, loader, context, shift=0):
    optimizer = context.optimizer(model)
    for x, y in loader:
        optimizer.zero_grad()
        (loss := cross_entropy(model(x) + shift, y)).backward()
        optimizer.step()
    return loss


def fit(model, loader, context, weight: float = 1.0):
    """Sends values whose keys and shapes differ between clients and rounds."""
    loss = step(model, loader, context, weight * context.received.get("shift", 0))
    context.send[f"client {context.client}"] = [torch.ones(context.client + context.round), np.arange(2), "text"]
    context.send["bias"] = model[3].bias
    return {"loss": loss, "odd": context.client if context.client % 2 else None}


def server(model, replies, context, rate: float = 0.5):
    """Uses every member of the replies and the context, and changes the model."""
    for reply in replies:
        assert len(reply.sent[f"client {reply.client}"][0]) == reply.client + context.round
    context.state["calls"] = context.state.get("calls", 0) + 1
    context.send["shift"] = (
        sum(reply.sent["bias"].detach() * reply.samples for reply in replies) / context.state["calls"]
    )
    with torch.no_grad():
        model[0].weight += rate * (replies[1].model[0].weight - context.global_model[0].weight)
    return {"clients": len(replies)}


def plain_loop(weight, rate):
    model, state, received = network(), {}, {}
    for round in range(3):
        start, replies = deepcopy(model), []
        for client, samples in enumerate(data()["train"]):
            context = SimpleNamespace(round=round, client=client, received=received, send={})
            context.optimizer = lambda module: torch.optim.SGD(module.parameters(), LR)
            fit(local := deepcopy(model), [samples.tensors], context, weight)
            replies.append(SimpleNamespace(client=client, samples=len(samples), model=local, sent=context.send))
        for name, value in model.state_dict().items():
            value.copy_(sum(reply.samples * reply.model.state_dict()[name] for reply in replies) / sum(SIZES))
        context = SimpleNamespace(round=round, global_model=start, state=state, send={})
        server(model, replies, context, rate)
        received = context.send
    return model


@pytest.mark.ci
def test_two_functions_agree_with_a_plain_loop_across_a_resume(run_in):
    training = {"fit": {"name": fit, "weight": 0.3}, "server": {"name": server, "rate": 2}}
    first = run_in(experiment(training, federation={"rounds": 2}))
    result = fedgen.resume(first.folder, rounds=3)
    trained = load_file(result.folder / "model.safetensors")
    for name, expected in plain_loop(0.3, 2).named_parameters():
        torch.testing.assert_close(trained[name], expected)
    assert result.metrics["train_odd"] == pytest.approx((20 * 1 + 13 * 3) / 33), "the mean of those that report it"
    assert result.metrics["train_server_clients"] == 4


@pytest.mark.release
def test_fit_and_server_functions_run_on_a_gpu(on_both):
    on_both(draws=True, training={"fit": "random_user_code:sending_fit", "server": "random_user_code:noisy_server"})


def test_a_parameter_is_a_setting_and_a_name_alone_stays_a_string(tmp_path):
    path = tmp_path / "e.toml"
    path.write_text(f'[training]\nfit = "{__name__}:fit"\n')
    changed = fedgen.load_experiment(path, {"training.fit.weight": 2.0})
    assert changed.training.fit.params == {"weight": 2.0}
    assert changed.identity != fedgen.load_experiment(path).identity
    assert Experiment(training={"fit": {"name": fit}}).training.fit == f"{__name__}:fit"


def sends_floats(model, loader, context):
    context.send["values"] = torch.zeros(1000 * (context.client + 1))


def answers_floats(model, replies, context):
    context.send["values"] = torch.zeros(500)


@pytest.mark.ci
@pytest.mark.parametrize("send_weights", [True, False])
def test_the_traffic_counts_what_is_sent(send_weights, run_in):
    result = run_in(experiment({"fit": sends_floats, "server": answers_floats, "send_weights": send_weights}))
    weights = 4 * 4 * 63 * send_weights
    first, second, _ = (record.bytes for record in result.records)
    assert first.down == weights
    assert 0 < first.up - weights - 4 * 10_000 < 4 * 200, "with a short header for each message"
    assert 0 < second.down - weights - 4 * 4 * 500 < 4 * 200


def unreliable(model, loader, context):
    step(model, loader, context)
    context.send["client"] = context.client
    if context.client == 1:
        raise RuntimeError("out of order")
    if context.client == 2:
        context.state["only"] = torch.ones(2)
        context.personal_model = model


def lists_replies(model, replies, context):
    SEEN.append([(reply.client, reply.samples, reply.sent["client"]) for reply in replies])


@pytest.mark.ci
@pytest.mark.usefixtures("tolerating_exceptions")
def test_failed_and_rejected_clients_do_not_reply_and_no_module_is_built_unread(run_in, monkeypatch):
    monkeypatch.setattr(server_step, "frozen_module_at", None)
    attack = {"clients": [0], "attack": {"name": "garbage", "kind": "nan"}}
    result = run_in(experiment({"fit": unreliable, "server": lists_replies, "block": 4}, byzantine=attack))
    assert SEEN == [[(2, 6, 2), (3, 13, 3)]] * 3
    assert (result.records[0].clients.failed, result.records[0].clients.rejected) == (1, 1)


def measures_updates(model, replies, context):
    SEEN.append([float((reply.model[0].weight - context.global_model[0].weight).sum()) for reply in replies])
    assert not any(reply.model.training or reply.model[0].weight.requires_grad for reply in replies)


@pytest.mark.ci
def test_replies_have_the_attacked_models_and_a_robust_rule_is_noted(run_in):
    tables = {"aggregation": {"rule": "median"}, "federation": {"rounds": 1}}
    run_in(experiment({"server": measures_updates}, **tables), "clean")
    result = run_in(
        experiment({"server": measures_updates}, byzantine={"clients": [2], "attack": "sign_flip"}, **tables)
    )
    clean, attacked = SEEN
    assert attacked[:2] == clean[:2]
    assert attacked[2] * clean[2] < 0
    assert "protects only the aggregate" in (result.folder / "events.jsonl").read_text()


def loads_a_reply(model, replies, context):
    model.load_state_dict({name: replies[0].model.state_dict()[name] for name in model.state_dict()})


def assigns_a_reply(model, replies, context):
    for parameter, other in zip(model.parameters(), replies[0].model.parameters(), strict=True):
        parameter.data = other.clone()


def loads_a_head(model, replies, context):
    model[3].load_state_dict(replies[0].model[3].state_dict())


def loads_a_blend(model, replies, context):
    other = replies[0].model.state_dict()
    model.load_state_dict({name: (value + other[name]) / 2 for name, value in model.state_dict().items()})


@pytest.mark.ci
@pytest.mark.parametrize(
    ("function", "discards"),
    [(loads_a_reply, True), (assigns_a_reply, True), (loads_a_head, False), (loads_a_blend, False), (server, False)],
)
def test_a_note_says_if_the_function_discards_the_aggregate(function, discards, run_in):
    tables = {"aggregation": {"rule": "median"}, "federation": {"rounds": 1, "server_optimizer": "adam"}}
    events = (run_in(experiment({"fit": fit, "server": function}, **tables)).folder / "events.jsonl").read_text()
    assert bool(re.search("aggregation.rule = .*federation.server_optimizer = .* have no effect", events)) == discards


def keeps_a_personal_model(model, loader, context):
    """Client 1 trains a personal model that always predicts class 0. The others have none."""
    step(model, loader, context)
    if context.client == 1:
        SEEN.append(context.personal_model and int(context.personal_model[1].num_batches_tracked))
        if context.personal_model is None:
            context.personal_model = deepcopy(model)
        context.personal_model(torch.randn(2, 4))
        with torch.no_grad():
            context.personal_model[3].bias[0] += 100


@pytest.mark.ci
def test_a_personal_model_comes_back_and_is_evaluated_and_exported(run_in, tmp_path):
    result = run_in(experiment({"fit": keeps_a_personal_model}))
    assert SEEN == [None, 2, 3]
    assert 299 < float(result.model(client=1)[3].bias.detach()[0]) < 301
    torch.testing.assert_close(result.model(client=0).state_dict(), result.model().state_dict())
    lines = [line.split(",") for line in (result.folder / "clients.csv").read_text().splitlines()]
    losses = [float(line[lines[0].index("loss")]) for line in lines[1:]]
    assert losses[1] > 100 > 2 > max(losses[0], *losses[2:])
    fedgen.export(result.folder, tmp_path / "export", client=1)
    assert load_file(tmp_path / "export/model.safetensors")["3.bias"][0] > 299


@pytest.mark.release
def test_without_weights_each_client_continues_with_its_own_model(run_in):
    result = run_in(experiment({"fit": step, "send_weights": False}))
    alone = network()
    context = SimpleNamespace(optimizer=lambda module: torch.optim.SGD(module.parameters(), LR))
    for _ in range(3):
        step(alone, [data()["train"][2].tensors], context)
    torch.testing.assert_close(result.model(client=2)[0].weight, alone[0].weight)
    with pytest.raises(SettingError, match="no global model"):
        result.model()


def halves(model, replies, context):
    with torch.no_grad():
        model[0].weight /= 2


def assigns(name, value):
    return lambda model, loader, context: setattr(context, name, value)


def fails(model, replies, context):
    return 1 / 0


def reshapes(model, *_):
    model[0].weight.data = model[0].weight.data.T


def prunes(model, *_):
    prune.l1_unstructured(model[0], "weight", 0.5)


@pytest.mark.ci
def test_the_server_may_assign_float64_values(run_in):
    def assigns_doubles(model, replies, context):
        model[0].weight.data = torch.from_numpy(np.ones((5, 4)))

    result = run_in(experiment({"server": assigns_doubles}, federation={"rounds": 2}))
    torch.testing.assert_close(result.model()[0].weight, torch.ones(5, 4))


@pytest.mark.ci
@pytest.mark.parametrize(("key", "advice"), [("server", "check training.server"), ("fit", "training.optimizer.lr")])
def test_the_advice_on_rejected_updates_applies_to_the_function(key, advice, run_in):
    def diverges(model, *_):
        model[3].bias.data.fill_(torch.nan)

    message = run_in(experiment({key: diverges}, federation={"rounds": 2})).message
    assert advice in message
    assert "clip_norm" not in message
    assert "(first client " in message


PRIVATE = {"privacy": {"epsilon": 10.0}, "model": {"name": lambda: nn.Sequential(nn.Linear(4, 3))}}
PRIVATE_GOSSIP = PRIVATE | {
    "privacy": {"release": "local"},
    "federation": {"mode": "gossip"},
    "gossip": {"topology": "ring"},
}
NO_WEIGHTS = {"fit": step, "send_weights": False}


@pytest.mark.ci
def test_the_aggregate_may_be_changed_under_differential_privacy(run_in):
    assert run_in(experiment({"server": halves}, **PRIVATE)).privacy is not None


@pytest.mark.ci
@pytest.mark.parametrize(
    ("training", "tables", "message"),
    [
        ({"fit": {"name": fit, "wieght": 1}}, {}, "training.fit.wieght: .* did you mean 'weight'"),
        ({"server": {"name": server, "rate": "high"}}, {}, 'training.server.rate = "high": .* float'),
        ({"fit": {"weight": 1}}, {}, "training.fit.* a table with that as its name"),
        ({"server": halves}, {"federation": {"mode": "gossip"}}, "training.server .* it needs a server"),
        ({"server": halves, "method": "scaffold"}, {}, 'set training.method = "sgd"'),
        ({"fit": sends_floats}, {}, "name a function as training.server"),
        ({"fit": sends_floats, "server": halves}, PRIVATE, "context.send, but the noise of differential privacy"),
        ({"server": measures_updates}, PRIVATE, "reads its replies, but differential privacy"),
        ({"fit": sends_floats, "server": halves}, {"privacy": {"sums": "secure"}}, "secure aggregation reveals only"),
        (
            {"fit": lambda model, _, context: setattr(context, "personal_model", model)},
            PRIVATE_GOSSIP,
            "context.personal_model, which has no noise",
        ),
        ({**NO_WEIGHTS, "server": measures_updates}, {}, "reply.model, but training.send_weights = false"),
        ({**NO_WEIGHTS, "server": halves}, {}, "changes `model`, which no client receives"),
        (NO_WEIGHTS, {"aggregation": {"rule": "median"}}, "no effect with training.send_weights = false"),
        ({"fit": assigns("personal", 1)}, {}, "context.personal cannot be assigned"),
        ({"fit": assigns("personal_model", nn.Linear(4, 3))}, {}, "must be a Sequential with the same layers"),
        ({"fit": assigns("send", {"sums": {1.5: 1}}), "server": halves}, {}, r"send\['sums'\] has a float as a key"),
        ({"fit": lambda *_: {"sums": torch.ones(2)}}, {}, "returned a Tensor as 'sums'"),
        ({"fit": reshapes}, {}, r"training.fit changed the shape of '0.weight' from \[5, 4\] to \[4, 5\]"),
        ({"server": reshapes}, {}, "training.server changed the shape of '0.weight'"),
        ({"fit": prunes}, {}, "training.fit removed or renamed '0.weight'"),
        ({"server": fails}, {}, r"round 0: training.server failed: test_algorithm.py:\d+: ZeroDivisionError"),
    ],
)
def test_errors_name_their_cause(training, tables, message, run_in):
    with pytest.raises(FedgenError, match=message):
        run_in(experiment(training, **tables))


TEXTS = st.sampled_from(["", "1", "tensor", "two\nlines", "é"])
LEAVES = st.integers() | st.floats(allow_nan=False, allow_subnormal=False) | TEXTS | st.none() | st.booleans()
KEYS = TEXTS | st.integers()


@pytest.mark.release
@given(
    st.dictionaries(KEYS, st.recursive(LEAVES, lambda each: st.lists(each) | st.dictionaries(KEYS, each), max_leaves=8))
)
@settings(max_examples=100)
def test_plain_values_arrive_unchanged(tree):
    assert decode_tree(encode_tree(tree, "send")) == tree


def test_tensors_and_arrays_arrive_unchanged():
    matrix = torch.arange(6.0).view(2, 3).requires_grad_()
    tensors = [matrix, matrix.T, matrix[0], torch.tensor(True), torch.ones(0, 2), torch.ones(2, dtype=torch.bfloat16)]
    got = decode_tree(encode_tree({"tensors": tensors, np.int64(3): np.eye(2)[::-1]}, "send"))
    torch.testing.assert_close(got["tensors"], tensors)
    np.testing.assert_array_equal(got[3], np.eye(2)[::-1], strict=True)


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "metric"), [("fedproto", "client_accuracy"), ("feddf", "accuracy"), ("fedgen", "accuracy")]
)
def test_the_examples_learn(name, metric, tmp_path):
    folder = ROOT / "examples/algorithms"
    changes = {
        "federation.rounds": 3,
        "data.partition.alpha": 1.0,
        "runtime.backend": "serial",
        "tracking.report": False,
    }
    assert fedgen.run(fedgen.load_experiment(folder / f"{name}.toml", changes), tmp_path / "run").metrics[metric] > 0.5
