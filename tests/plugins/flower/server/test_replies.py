"""Attacks and rules on apps whose replies are weights, changes, other vectors or encoded."""

import io
import json
from itertools import count

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.server.strategy import DifferentialPrivacyClientSideFixedClipping as LegacyNoise
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.serverapp import ServerApp
from flwr.serverapp import strategy as strategies
from messages import missing
from safetensors.numpy import load_file

import fedgen

client, server = ClientApp(), ServerApp()
APP = {}
"""The functions of the app that `run` runs."""

START = np.array([3.0, -4.0, 1.0, 2.0])
STEP = np.array([0.1, 0.2, -0.1, 0.3])
FLIP = {"byzantine": {"attack": {"name": "sign_flip", "scale": 1.0}, "clients": [0]}}
MEDIAN = {"aggregation": {"rule": "median", "f": 1}}
LIMIT = {"aggregation": {"norm_limit": 0.5}}


def content_of(records):
    """Convert {record: {name: array} or [arrays]}. The record "config" holds plain values."""
    content = RecordDict({"metrics": MetricRecord({"num-examples": records.pop("examples", 1)})})
    content["config"] = ConfigRecord(records.pop("config", {}))
    for key, arrays in records.items():
        named = arrays if isinstance(arrays, dict) else {str(number): each for number, each in enumerate(arrays)}
        content[key] = ArrayRecord(
            {name: each if isinstance(each, Array) else Array(each) for name, each in named.items()}
        )
    return content


def values_of(content):
    return {key: [array.numpy() for array in record.values()] for key, record in content.array_records.items()}


@client.train()
def train(message, context):
    records = APP["reply"](values_of(message.content), context.node_config["partition-id"])
    return Message(content_of(records), reply_to=message)


@client.evaluate()
def evaluate(message, context):
    return Message(content_of({"config": {"gradient": STEP.tobytes()}}), reply_to=message)


class Custom(strategies.FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        self.model, self.nodes = arrays["model"].numpy(), grid.get_node_ids()
        return [Message(content_of(APP["send"](self.model, k)), node, "train") for k, node in enumerate(self.nodes)]

    def aggregate_train(self, server_round, replies):
        received = [values_of(reply.content) for reply in replies if reply.has_content()]
        APP["received"] = received
        return ArrayRecord({"model": Array(APP["step"](self.model, received))}) if received else None, None


@server.main()
def main(grid, context):
    APP["strategy"]().start(grid, ArrayRecord({"model": Array(APP["start"])}), APP["rounds"])


def mean(replies, number=0, record="arrays"):
    return np.mean([reply[record][number] for reply in replies], axis=0)


def sends(model, k):
    return {"arrays": {"model": model}}


def weights(sent, k):
    return {"arrays": {"model": sent["arrays"][0] + STEP}}


def deltas(sent, k):
    return {"arrays": {"model": STEP}}


def averages(model, replies):
    return mean(replies)


def adds(model, replies):
    return model + mean(replies)


@pytest.fixture
def run(tmp_path):
    numbers = count()

    def run(tables, reply=weights, step=averages, replies="auto", clients=5, **app):
        """Return the final model, the notes on the coverage, and the result."""
        defaults = {"send": sends, "start": START, "rounds": 3, "strategy": lambda: Custom(fraction_evaluate=0.0)}
        APP.update(defaults, reply=reply, step=step, **app)
        method = {"name": "flower_app", "server_app": f"{__name__}:server", "client_app": f"{__name__}:client"}
        experiment = fedgen.Experiment(
            data={"clients": clients},
            training={"method": {**method, "replies": replies}},
            runtime={"backend": "serial"},
            tracking={"report": False},
            **tables,
        )
        result = fedgen.run(experiment, tmp_path / str(next(numbers)))
        events = map(json.loads, (result.folder / "events.jsonl").read_text().splitlines())
        notes = [event["reason"] for event in events if event.get("about") == "coverage"]
        return load_file(result.folder / "model.safetensors")["model"], notes, result

    return run


FORMS = {
    "weights": (weights, averages),
    "changes": (deltas, adds),
    "changes of gradients": (lambda sent, k: {"g": {"grad": -STEP / 2}}, lambda w, each: w - 2 * mean(each, 0, "g")),
    "weights in a list": (lambda sent, k: {"arrays": [sent["arrays"][0] + STEP]}, averages),
}


@pytest.mark.ci
@pytest.mark.parametrize("form", FORMS)
def test_attack_and_norm_limit_apply_to_the_delta(run, form):
    model, (note,), result = run(FLIP | LIMIT, *FORMS[form])
    np.testing.assert_allclose(model, START + 3 * 0.6 * STEP)
    assert f"the attack and admission cover the {form.split()[0]}" in note
    assert not any(record.clients.rejected or record.aggregation for record in result.records)


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("form", ["weights", "changes"])
@pytest.mark.parametrize(("radius", "factor"), [(1.0, 1.0), (np.linalg.norm(STEP) / 2, 0.5)])
def test_clipping_acts_on_the_change(run, form, radius, factor):
    model, *_ = run({"aggregation": {"wrappers": [{"name": "clip", "radius": float(radius)}]}}, *FORMS[form])
    np.testing.assert_allclose(model, START + 3 * factor * STEP)


@pytest.mark.release
def test_with_a_zero_model_the_server_step_reveals_whether_replies_are_deltas(run):
    zeros = {"start": 0 * START, "rounds": 4}
    np.testing.assert_allclose(run(FLIP, **zeros)[0], 4 * 0.6 * STEP)
    model, (note,), _ = run(MEDIAN, deltas, adds, **zeros)  # the median is the same in both readings
    np.testing.assert_allclose(model, 4 * STEP)
    assert "changes" in note
    late = {"byzantine": {**FLIP["byzantine"], "start": 2}}
    np.testing.assert_allclose(run(late, deltas, adds, **zeros)[0], (2 + 2 * 0.6) * STEP)
    with pytest.raises(fedgen.RunFailed, match=r'looked like weights.*training.method.replies = "deltas"'):
        run(FLIP, deltas, adds, **zeros)
    with pytest.raises(fedgen.RunFailed, match="looked like weights"):
        run(FLIP, deltas, lambda model, replies: model + mean(replies) / 4, start=0 * START, rounds=2)
    np.testing.assert_allclose(run(FLIP, deltas, adds, "deltas", **zeros)[0], 4 * 0.6 * STEP)


@pytest.mark.release
def test_ambiguous_replies_need_a_setting_unless_the_strategy_is_from_flower(run):
    def halves(sent, k):
        return {"arrays": {"model": sent["arrays"][0] / 2 + STEP}}

    def signs(model, replies):
        return model + np.sign(mean(replies) - model)

    with pytest.raises(fedgen.RunFailed, match=r"do not show whether.*training.method.replies"):
        run(FLIP, halves, signs)
    assert run(FLIP, halves, signs, "weights")[2].state == "completed"
    solved = {"reply": lambda sent, k: {"arrays": {"model": STEP}}, "rounds": 1}
    model, *_ = run(FLIP, **solved, strategy=lambda: strategies.FedAvg(fraction_evaluate=0.0))
    np.testing.assert_allclose(model, START + 0.6 * (STEP - START))


CONTROL = np.array([5.0, 6.0, 7.0, 8.0])
BESIDE = {
    "a record": ({"control": {"model": CONTROL}}, "arrays 'control/model'"),
    "bytes": ({"config": {"c": CONTROL.tobytes()}}, "bytes 'c'"),
    "a list": ({"config": {"c": CONTROL.tolist()}}, "list 'c'"),
    "text": ({"config": {"c": json.dumps([0.123] * 30)}}, "text 'c'"),
    "counts": ({"labels": {"counts": np.arange(4)}}, "integers or bytes 'labels/counts'"),
}


@pytest.mark.ci
@pytest.mark.parametrize("other", BESIDE)
def test_the_note_names_what_bypasses_attack_and_rule(run, other):
    records, words = BESIDE[other]
    model, (note,), _ = run(FLIP | MEDIAN, lambda sent, k: {**records, **weights(sent, k)})
    np.testing.assert_allclose(model, START + 3 * STEP)
    assert f"the {words} and scalar metrics bypass them" in note


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize(("reply", "step"), [(weights, averages), (deltas, adds)])
@pytest.mark.parametrize("in_one_list", [True, False])
def test_control_variates_that_are_sent_and_returned_are_left_alone(run, reply, step, in_one_list):
    def packed(model, control):
        return {"arrays": [model, control]} if in_one_list else {"control": [control], "arrays": [model]}

    def send(model, k):
        return packed(model, CONTROL * (model != START).any())

    model, (note,), _ = run(
        FLIP | LIMIT, lambda *given: packed(reply(*given)["arrays"]["model"], CONTROL), step, send=send
    )
    np.testing.assert_allclose(model, START + 3 * 0.6 * STEP)
    np.testing.assert_array_equal(APP["received"][0]["arrays" if in_one_list else "control"][-1], CONTROL)
    assert f"the arrays {'1' if in_one_list else 'control/0'!r}" in note


@pytest.mark.ci
def test_the_note_names_other_messages_whose_replies_hold_vectors(run):
    (note,) = run(MEDIAN, strategy=strategies.FedAvg, rounds=1)[1]
    assert not missing(note, "type 'evaluate'", "scalar metrics bypass")


@pytest.mark.release
def test_a_reply_may_hold_a_part_of_the_model(run):
    def send(model, k):
        return {"arrays": {"frozen": np.ones((5, 5)), "model": model}}

    def reply(sent, k):
        return {"arrays": [sent["arrays"][1] + STEP], "config": {"losses": [1.0, 0.5]}}

    with pytest.raises(fedgen.RunFailed, match="lack the model's arrays"):  # the final model lacks the frozen part
        run(FLIP, reply, send=send, rounds=1)
    np.testing.assert_allclose(
        run(FLIP, lambda *given: {"arrays": reply(*given)["arrays"]}, send=send)[0], START + 1.8 * STEP
    )


@pytest.mark.ci
def test_raw_values_are_read_and_written_as_their_arrays_declare(run, monkeypatch):
    def raw(values):
        return {"arrays": [Array("float64", values.shape, "raw", values.tobytes())]}

    monkeypatch.setattr(
        Array, "numpy", lambda self, load=Array.numpy: np.frombuffer(self.data) if self.stype == "raw" else load(self)
    )
    model, *_ = run(FLIP, lambda sent, k: raw(sent["arrays"][0] + STEP), send=lambda model, k: raw(model))
    np.testing.assert_allclose(model, START + 3 * 0.6 * STEP)


@pytest.mark.ci
def test_a_second_model_is_covered_once_it_is_sent(run):
    def send(model, k):
        return {"arrays": [model] if (model == START).all() else [model, model[::-1]]}

    def reply(sent, k):
        return {"arrays": [sent["arrays"][0] + STEP, sent["arrays"][-1] + STEP]}

    run(FLIP, reply, send=send, rounds=2)
    np.testing.assert_allclose(APP["received"][0]["arrays"][1], (START + 0.6 * STEP)[::-1] - STEP)


def zipped(values):
    np.savez_compressed(file := io.BytesIO(), values=values)
    return Array("", (), "numpy.ndarray", file.getvalue())


ENCODED = {
    "top-k": {"arrays": {"at": np.array([0, 1]), "values": STEP[:2]}},
    "8 bits": {"arrays": [np.int8([1, 2, 3, 4]), np.array([0.1])]},
    "8 bits beside floats": {"arrays": {"model": np.int8([1, 2, 3, 4]), "offsets": START}},
    "low rank": {"arrays": {"u": np.ones((2, 1)), "v": np.ones((1, 2))}},
    "zip": {"arrays": [zipped(START)]},
    "bytes": {"config": {"model": START.tobytes()}},
    "list": {"config": {"model": START.tolist()}},
}


@pytest.mark.release
@pytest.mark.parametrize("encoding", ENCODED)
def test_encoded_replies_run_plainly_and_are_refused_otherwise(run, encoding, monkeypatch):
    monkeypatch.setitem(globals(), "values_of", lambda content: {})
    app = {"reply": lambda sent, k: dict(ENCODED[encoding]), "step": lambda model, replies: model + 1}
    np.testing.assert_allclose(run({}, **app)[0], START + 3)
    with pytest.raises(fedgen.RunFailed, match="encoded updates") as refused:
        run([MEDIAN, FLIP, LIMIT][len(encoding) % 3], **app)
    assert refused.value.result.rounds == 0


@pytest.mark.ci
def test_a_model_whose_large_arrays_are_encoded_is_refused(run):
    def send(model, k):
        return {"arrays": [np.outer(model, model), model]}

    with pytest.raises(fedgen.RunFailed, match="encoded updates"):
        run(MEDIAN, lambda sent, k: {"arrays": [sent["arrays"][1] + STEP, np.arange(2), np.ones(2)]}, send=send)


def pulled(model, k):
    """Even clients add the step and odd ones subtract it."""
    return model + STEP * (-1) ** k


CLUSTERS = {
    "its own": (lambda models, k: {"arrays": [models[k % 2]]}, lambda sent, k: [pulled(sent[0], k)]),
    "a choice": (lambda models, k: {"arrays": [*models]}, lambda sent, k: [pulled(sent[k % 2], k)]),
    "all": (
        lambda models, k: {"arrays": [*models]},
        lambda sent, k: [pulled(each, k) if number == k % 2 else each for number, each in enumerate(sent)],
    ),
}


@pytest.mark.ci
@pytest.mark.parametrize("received", CLUSTERS)
def test_a_rule_aggregates_per_model(run, received):
    send, reply = CLUSTERS[received]

    def step(models, replies):
        return np.stack([mean(replies[k::2], k if received == "all" else 0) for k in range(2)])

    app = {"send": send, "reply": lambda sent, k: {"arrays": reply(sent["arrays"], k)}, "step": step}
    app["start"] = np.stack([START, START[::-1]])
    models, (note,), _ = run(FLIP | MEDIAN, clients=6, **app)
    np.testing.assert_allclose(models, app["start"] + 3 * np.stack([STEP, -STEP]))
    assert "per model" in note
    with pytest.raises(fedgen.RunFailed, match=r"2 different models.*one has 2 of the 3 replies"):
        run(MEDIAN, **app)


@pytest.mark.release
def test_personalised_models_can_be_attacked_but_not_aggregated(run):
    app = {"send": lambda models, k: {"arrays": [models[k]]}, "start": np.outer(np.arange(1, 6), START)}
    app["step"] = lambda models, replies: np.stack([reply["arrays"][0] for reply in replies])
    models, *_ = run({"byzantine": {"attack": {"name": "ipm", "epsilon": 1.0}, "clients": [0]}}, **app)
    np.testing.assert_allclose(models - app["start"], 3 * np.outer([-1, 1, 1, 1, 1], STEP))
    with pytest.raises(fedgen.RunFailed, match="5 different models"):
        run({"aggregation": {"rule": "median"}}, **app)


@pytest.mark.ci
def test_a_rule_is_refused_if_changes_do_not_show_their_model(run):
    with pytest.raises(fedgen.RunFailed, match="do not show which one they trained"):
        run(MEDIAN, deltas, adds, send=lambda model, k: {"a": [model], "b": [model[::-1].copy()]})


@pytest.mark.ci
def test_a_plain_run_admits_every_finite_reply(run):
    def reply(sent, k):
        return {"arrays": [START * 1e9], "examples": 0 if k else 1e12, "absent": [np.full(2, np.nan)]}

    model, notes, result = run({}, reply)
    np.testing.assert_array_equal(model, START * 1e9)
    assert (notes, result.state, result.records[-1].clients.admitted) == ([], "completed", 5)


@pytest.mark.ci
@pytest.mark.parametrize("name", ["ServerSideFixed", "ServerSideAdaptive"])
def test_a_rule_is_refused_under_flowers_differential_privacy(run, name):
    sizes = {"noise_multiplier": 1e-6, "num_sampled_clients": 5} | ({"clipping_norm": 9.0} if "Fixed" in name else {})
    noisy = getattr(strategies, f"DifferentialPrivacy{name}Clipping")
    app = {"strategy": lambda: noisy(strategies.FedAvg(fraction_evaluate=0.0), **sizes)}
    with pytest.raises(fedgen.RunFailed, match=r"differential privacy.*sensitivity of the mean"):
        run(MEDIAN, **app)
    assert run(FLIP, **app)[2].state == "completed"


@pytest.mark.release
def test_an_unused_wrapper_for_differential_privacy_does_not_count(run):
    def strategy():
        LegacyNoise(LegacyFedAvg(), 1.0, 1.0, 5)
        return strategies.FedAvg(fraction_evaluate=0.0)

    assert run(MEDIAN, strategy=strategy)[2].state == "completed"


@pytest.mark.ci
def test_auto_asks_for_f_if_the_app_samples_few_clients(run):
    sampling = {"strategy": lambda: strategies.FedAvg(fraction_train=0.2, fraction_evaluate=0.0), "clients": 25}
    with pytest.raises(fedgen.RunFailed, match=r"f = 6.*25 clients.* 5 .*aggregation.f = 1"):
        run({"aggregation": {"rule": "auto"}}, **sampling)


@pytest.mark.ci
def test_an_app_cannot_catch_a_refusal(run):
    class Stubborn(Custom):
        def start(self, *arguments):
            with pytest.raises(fedgen.SettingError):
                super().start(*arguments)

    with pytest.raises(fedgen.RunFailed, match="encoded updates"):
        run(MEDIAN, lambda sent, k: dict(ENCODED["bytes"]), strategy=Stubborn)
