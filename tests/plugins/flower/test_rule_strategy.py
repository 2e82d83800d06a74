"""Rules as strategies of Flower, on a grid in memory: an unmodified ClientApp, Byzantine clients of every kind."""

import logging
import runpy
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg
from flwr.supercore.task_identity import TaskIdentity
from paths import ROOT

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.plugins.flower.private import set_message_id
from fedgen.server.flower import RuleStrategy

NODES = 7
TARGET = torch.tensor([1.0, -2.0, 3.0])
app = ClientApp()


@app.train()
def train(message: Message, context: Context) -> Message:
    """Half of the way to the target, with a little of the node's own."""
    weight = message.content["arrays"].to_torch_state_dict()["w"]  # type: ignore[union-attr]
    own = 0.01 * torch.tensor([float(context.node_id), 1.0, -1.0])
    arrays = {"w": weight + 0.5 * (TARGET - weight) + own, "steps": torch.tensor(3)}
    metrics = MetricRecord({"num-examples": 10, "loss": float(context.node_id)})
    return Message(RecordDict({"arrays": ArrayRecord(arrays), "metrics": metrics}), reply_to=message)


@app.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    return Message(RecordDict({"metrics": MetricRecord({"num-examples": 10, "accuracy": 0.5})}), reply_to=message)


def attacked(reply: Message, arrays: dict[str, Any], weight: float = 10) -> Message:
    record = ArrayRecord({name: Array(np.asarray(value)) for name, value in arrays.items()})
    content = {"arrays": record, "metrics": MetricRecord({"num-examples": weight, "loss": 0.0})}
    reply.content = RecordDict(content)  # type: ignore[arg-type]
    return reply


def misstated(reply: Message, dtype: str, shape: tuple[int, ...], stype: str, data: bytes) -> Message:
    """What is said of the bytes of an array is wrong."""
    arrays = ArrayRecord({"w": Array(dtype, shape, stype, data), "steps": Array(np.asarray(3))})
    reply.content = RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 10, "loss": 0.0})})
    return reply


NUMPY = Array(np.zeros(4, np.float32))
FORGED: dict[str, tuple[Callable[[Message], Message], str]] = {
    "NaN": (lambda reply: attacked(reply, {"w": np.array([0, np.nan, 0], np.float32), "steps": 3}), "not finite"),
    "Inf": (lambda reply: attacked(reply, {"w": np.array([0, np.inf, 0], np.float32), "steps": 3}), "not finite"),
    "shape": (lambda reply: attacked(reply, {"w": np.zeros(4, np.float32), "steps": 3}), "'w' is float32(4,)"),
    "dtype": (lambda reply: attacked(reply, {"w": np.zeros(3, np.int64), "steps": 3}), "'w' is int64(3,)"),
    "names": (
        lambda reply: attacked(reply, {"v": np.zeros(3, np.float32), "steps": 3}),
        "other names than the model: v",
    ),
    "nothing": (lambda reply: attacked(reply, {}), "other names"),
    "other bytes": (lambda reply: misstated(reply, "float32", (3,), NUMPY.stype, NUMPY.data), "'w' is float32(4,)"),
    "no bytes": (lambda reply: misstated(reply, "float32", (3,), NUMPY.stype, b""), "'w' cannot be decoded"),
    "other form": (lambda reply: misstated(reply, "float32", (3,), "torch", NUMPY.data), "'w' cannot be decoded"),
}


class MemoryGrid(Grid):
    """Hands every message to the app at once; `lie` changes the replies of the first node."""

    def __init__(
        self,
        lie: Callable[[Message], Message] = lambda reply: reply,
        twice: bool = False,
        client_app: ClientApp = app,
        nodes: int = NODES,
    ) -> None:
        TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1
        self.lie, self.twice, self.app = lie, twice, client_app
        self.contexts = {node: self.context(node) for node in range(1, nodes + 1)}
        self.pushed: list[Message] = []

    @staticmethod
    def context(node: int) -> Context:
        config: Any = {"partition-id": node - 1}
        return Context(run_id=0, node_id=node, node_config=config, state=RecordDict(), run_config={})

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        replies = []
        for message in messages:
            node = message.metadata.dst_node_id
            try:
                reply = self.app(message, self.contexts[node])
            except KeyError as error:
                reply = Message(Error(2, repr(error)), reply_to=message)
            attacker = node == 1 and message.metadata.message_type == "train"
            replies += [self.lie(reply) if attacker else reply] * (2 if attacker and self.twice else 1)
        return replies

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        self.pushed = list(messages)
        for number, message in enumerate(self.pushed):
            set_message_id(message, str(number))
        return [message.metadata.message_id for message in self.pushed]

    def pull_messages(self, *_: Any, **__: Any) -> list[Message]:
        return self.send_and_receive(self.pushed)

    def get_node_ids(self) -> Iterable[int]:
        return list(self.contexts)

    def unused(self, *_: Any, **__: Any) -> Any:
        raise NotImplementedError

    run = property(unused)
    set_run = create_message = unused


@pytest.mark.ci
@pytest.mark.parametrize(("name", "words"), [("flower_app", ["accuracy"]), ("flower_ggeur", ["without", "after"])])
def test_an_example_learns(
    name: str, words: list[str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The apps of examples/NAME.py, every message in memory; each line ends with an accuracy."""
    path = ROOT / "examples" / f"{name}.py"
    monkeypatch.setattr("sys.argv", [str(path)])
    example = runpy.run_path(str(path))
    grid = MemoryGrid(client_app=example["client_app"], nodes=example["NODES"])
    example["server_app"](grid=grid, context=grid.context(1))
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines] == words
    assert min(float(line.split()[-1]) for line in lines) > 0.8


@pytest.fixture(autouse=True)
def flower_logs(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Flower's logger does not hand on to the root, where pytest listens."""
    logger = logging.getLogger("flwr")
    logger.addHandler(caplog.handler)
    yield
    logger.removeHandler(caplog.handler)


def start() -> ArrayRecord:
    return ArrayRecord({"w": Array(np.zeros(3, np.float32)), "steps": Array(np.asarray(0))})


def run_strategy(strategy: FedAvg, grid: Grid, rounds: int = 1) -> Any:
    return strategy.start(grid, start(), num_rounds=rounds)


def model(result: Any) -> np.ndarray[Any, Any]:
    values: np.ndarray[Any, Any] = result.arrays["w"].numpy()
    return values


class Adder(NumPyClient):
    def fit(self, parameters: Any, config: Any) -> Any:
        return [parameters[0].astype(np.float64) + 1, parameters[1]], 5, {"round": config["server-round"]}

    def evaluate(self, parameters: Any, config: Any) -> Any:
        return float(parameters[0][0]), 5, {}


def test_an_app_with_a_client_fn_may_reply_in_another_precision() -> None:
    grid = MemoryGrid(client_app=ClientApp(lambda context: Adder().to_client()))
    result = run_strategy(RuleStrategy("median", f=1), grid, rounds=2)
    assert model(result).tolist() == [2, 2, 2]
    assert result.train_metrics_clientapp[2]["round"] == result.evaluate_metrics_clientapp[2]["loss"] == 2


@pytest.mark.ci
def test_the_mean_is_fedavg() -> None:
    ours, theirs = (run_strategy(strategy, MemoryGrid(), 3) for strategy in (RuleStrategy(weights="samples"), FedAvg()))
    np.testing.assert_allclose(model(ours), model(theirs), rtol=1e-6)
    assert ours.arrays["w"].dtype == "float32"
    assert int(ours.arrays["steps"].numpy()) == 0, "numbers that are no weights stay the server's"
    assert ours.evaluate_metrics_clientapp[3]["accuracy"] == 0.5
    assert ours.train_metrics_clientapp[1]["loss"] == pytest.approx(np.mean(range(1, NODES + 1)))


def halfway(arrays: ArrayRecord) -> ArrayRecord:
    """What the server makes of the model with data of its own."""
    weight = arrays.to_torch_state_dict()["w"]
    return ArrayRecord({"w": weight + 0.5 * (TARGET - weight), "steps": torch.tensor(3)})


def test_a_negative_number_of_attackers_is_refused() -> None:
    with pytest.raises(ValueError, match="at least 0; got -2"):
        RuleStrategy("median", f=-2)


def test_a_rule_that_needs_the_gradient_of_the_loss_is_refused() -> None:
    with pytest.raises(SettingError, match=r"learned_weights.*gradient of the loss"):
        RuleStrategy("learned_weights", f=1, root=halfway)


def test_fltrust_requires_a_root_training_function() -> None:
    with pytest.raises(ValueError, match="give root, which trains the arrays"):
        RuleStrategy("fltrust")


@pytest.mark.ci
@pytest.mark.release(unless=["cge", "foolsgold", "krum", "mean", "robust_lr"])
@pytest.mark.parametrize(
    "rule", [name for name in registry.members("rule") if name not in ("bulyan", "learned_weights")]
)
def test_every_rule_learns_through_flower(rule: str) -> None:
    result = run_strategy(RuleStrategy(rule, f=1, root=halfway), MemoryGrid(), 12)
    assert np.abs(model(result) - TARGET.numpy()).max() < 0.5


@pytest.mark.parametrize("lie", FORGED)
def test_a_malformed_reply_leaves_out_that_node_and_not_the_round(lie: str, caplog: pytest.LogCaptureFixture) -> None:
    """In Flower itself, NaN owns the model, and other names or shapes end the run."""
    change, reason = FORGED[lie]
    result = run_strategy(RuleStrategy("median", f=1), MemoryGrid(change))
    assert np.isfinite(model(result)).all()
    assert result.train_metrics_clientapp[1]["rejected"] == 1
    assert f"Left out node 1: {reason}" in caplog.text or reason in caplog.text


def test_a_second_reply_of_a_node_is_left_out(caplog: pytest.LogCaptureFixture) -> None:
    result = run_strategy(RuleStrategy("median", f=1), MemoryGrid(twice=True))
    assert result.train_metrics_clientapp[1]["rejected"] == 1
    assert "a second reply in one round" in caplog.text


def test_an_inflated_sample_count_does_not_control_the_model() -> None:
    grid = MemoryGrid(lambda reply: attacked(reply, {"w": np.array([9, 9, 9], np.float32), "steps": 3}, weight=1e12))
    owned, ours = (model(run_strategy(strategy, grid)) for strategy in (FedAvg(), RuleStrategy("multi_krum", f=1)))
    assert np.abs(owned - 9).max() < 1e-3, "Flower believes it, so this test can fail"
    assert np.abs(ours - 0.5 * TARGET.numpy()).max() < 0.1
    counted = model(run_strategy(RuleStrategy("mean", weights="samples"), grid))
    assert np.abs(counted - 0.5 * TARGET.numpy()).max() < 0.1, "no client holds 1e12 samples"


def test_too_few_replies_skip_the_round_and_keep_the_model(caplog: pytest.LogCaptureFixture) -> None:
    result = run_strategy(RuleStrategy("krum", f=3), MemoryGrid())
    assert "Round skipped: 7 replies, the rule needs 9 for f = 3" in caplog.text
    assert not model(result).any(), "no round has changed the model"


def test_updates_above_the_norm_limit_are_left_out(caplog: pytest.LogCaptureFixture) -> None:
    far = MemoryGrid(lambda reply: attacked(reply, {"w": np.array([900, 0, 0], np.float32), "steps": 3}))
    assert np.abs(model(run_strategy(RuleStrategy("mean", f=1, norm_limit=10.0), far))).max() < 2
    assert "norm" in caplog.text


def test_rules_continue_with_their_memory() -> None:
    strategy = RuleStrategy("centred_clipping", parameters={"centre": "last", "radius": 0.5})
    run_strategy(strategy, MemoryGrid(), 2)
    assert set(strategy.memory) == {"last"}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"rule": "krumm"}, "krum"),
        ({"rule": "flag", "parameters": {"forms": 1}}, "form"),
        ({"weights": "all"}, "equal"),
    ],
)
def test_invalid_arguments_are_refused(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises((SettingError, ValueError), match=message):
        RuleStrategy(**arguments)


def judged(*reports: dict[str, Any]) -> list[Message]:
    """One reply a node to the question how good the model is."""
    TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1
    replies = []
    for node, report in enumerate(reports, 1):
        asked = Message(RecordDict({"config": ConfigRecord()}), dst_node_id=node, message_type="evaluate")
        replies.append(Message(RecordDict({"metrics": MetricRecord(report)}), reply_to=asked))
    return replies


REPORTS = (
    {"num-examples": 1000, "accuracy": 0.9, "recall": [1.0, 0.5]},
    {"num-examples": 10, "accuracy": 0.1, "recall": [0.0, 0.5]},
    {"num-examples": 90, "accuracy": 0.4, "recall": [0.5, 0.0]},
)


def test_metrics_weigh_as_the_updates_do() -> None:
    expected = dict(FedAvg().aggregate_evaluate(1, judged(*REPORTS)) or {})
    found = dict(RuleStrategy("mean", weights="samples").aggregate_evaluate(1, judged(*REPORTS)) or {})
    assert found.pop("num-examples") == pytest.approx(1100 / 3)
    assert found.keys() == expected.keys()
    for name, value in expected.items():
        np.testing.assert_allclose(found[name], value)  # type: ignore[arg-type]
    assert RuleStrategy("median").aggregate_evaluate(1, judged(*REPORTS))["accuracy"] == 0.4
    undefined = judged(*({"accuracy": value} for value in (0.5, float("nan"), 0.5)))
    assert RuleStrategy("median").aggregate_evaluate(1, undefined)["accuracy"] == 0.5
    alike = RuleStrategy("mean", weights="equal").aggregate_evaluate(1, judged(*REPORTS))
    assert alike is not None
    assert alike["accuracy"] == pytest.approx((0.9 + 0.1 + 0.4) / 3)


@pytest.mark.parametrize(
    ("last", "reason"),
    [
        ({"num-examples": 10}, "no 'accuracy' as the others do"),
        ({"num-examples": 10, "accuracy": [1.0, 2.0]}, "no 'accuracy' as the others do"),
        ({"num-examples": 1e12, "accuracy": 0.0}, "no valid number 'num-examples'"),
        ({"num-examples": -5, "accuracy": 0.0}, "no valid number 'num-examples'"),
    ],
)
@pytest.mark.parametrize("place", [0, 2])
def test_a_node_with_other_metrics_is_left_out_at_any_position(
    last: dict[str, Any], reason: str, place: int, caplog: pytest.LogCaptureFixture
) -> None:
    reports = [{"num-examples": 10, "accuracy": 0.25}, {"num-examples": 30, "accuracy": 0.75}]
    reports.insert(place, last)
    found = RuleStrategy("mean", weights="samples").aggregate_evaluate(1, judged(*reports))
    assert found is not None
    assert found["accuracy"] == pytest.approx((10 * 0.25 + 30 * 0.75) / 40)
    assert f"without node {place + 1}, which" in caplog.text
    assert reason in caplog.text


def test_functions_for_metrics_are_called_as_by_fedavg() -> None:
    def worst(contents: list[RecordDict], key: str) -> MetricRecord:
        reports = [next(iter(content.metric_records.values())) for content in contents]
        return MetricRecord(
            {"worst": max(float(report["loss"]) for report in reports), "counted": int(key == "num-examples")}
        )

    strategy = RuleStrategy("median", train_metrics_aggr_fn=worst, fraction_evaluate=0.0)
    assert dict(run_strategy(strategy, MemoryGrid()).train_metrics_clientapp[1]) == {
        "worst": 7.0,
        "counted": 1,
        "rejected": 0,
    }

    def least(contents: list[RecordDict], key: str) -> MetricRecord:
        return MetricRecord({"least": min(next(iter(each.metric_records.values()))["accuracy"] for each in contents)})  # type: ignore[type-var]

    found = RuleStrategy("median", evaluate_metrics_aggr_fn=least).aggregate_evaluate(1, judged(*REPORTS))
    assert dict(found or {}) == {"least": 0.1}


normalised_app = ClientApp()


@normalised_app.train()
def measure(message: Message, context: Context) -> Message:
    """A step for the parameter, and statistics of the node's own."""
    held = message.content["arrays"].to_torch_state_dict()  # type: ignore[union-attr]
    moved = {**held, "w": held["w"] + 1}
    moved["norm.running_mean"] = torch.full((2,), float(context.node_id))
    moved["norm.running_var"] = torch.full((2,), float(context.node_id))
    metrics = MetricRecord({"num-examples": 10})
    return Message(RecordDict({"arrays": ArrayRecord(moved), "metrics": metrics}), reply_to=message)


def masked_start() -> ArrayRecord:
    return ArrayRecord(
        {
            "norm.running_mean": Array(np.zeros(2, np.float32)),
            "norm.running_var": Array(np.ones(2, np.float32)),
            "w": Array(np.zeros(3, np.float32)),
            "mask": Array(np.full((2, 2), -np.inf, np.float32)),
        }
    )


@pytest.mark.parametrize(("rule", "statistic"), [("mean", 4.0), ("krum", None), ("median", 4.0), ("multi_krum", None)])
def test_statistics_follow_the_rule_and_a_mask_is_no_update(rule: str, statistic: float | None) -> None:
    strategy = RuleStrategy(rule, f=1 if rule != "mean" else 0, fraction_evaluate=0.0)
    grid = MemoryGrid(client_app=normalised_app)
    result = strategy.start(grid, masked_start(), num_rounds=1)
    np.testing.assert_allclose(result.arrays["w"].numpy(), 1.0)
    assert result.arrays["mask"].numpy().tolist() == [[-np.inf] * 2] * 2
    mean = float(result.arrays["norm.running_mean"].numpy()[0])
    assert mean == pytest.approx(statistic) if statistic else 1 <= mean <= NODES


@pytest.mark.parametrize("variance", [-1.0, np.nan, np.inf])
def test_false_statistics_are_left_out(variance: float, caplog: pytest.LogCaptureFixture) -> None:
    def lie(reply: Message) -> Message:
        held = {name: array.numpy() for name, array in reply.content["arrays"].items()}  # type: ignore[union-attr]
        return attacked(reply, {**held, "norm.running_var": np.full(2, variance, np.float32)})

    strategy = RuleStrategy("mean", fraction_evaluate=0.0)
    result = strategy.start(MemoryGrid(lie, client_app=normalised_app), masked_start(), num_rounds=1)
    assert "Left out node 1: statistic norm.running_var" in caplog.text
    assert float(result.arrays["norm.running_mean"].numpy()[0]) == pytest.approx(4.5)
