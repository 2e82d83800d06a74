"""After secure sums everybody hears how good the model is for all, and nobody how good it is for another one."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import sites
import torch
from secure_runs import SECURE, Joining
from site_runs import experiment, joined, played  # noqa: F401
from sites import NAMES, MemoryTransport, common_of

from fedgen import Experiment, Result, resume
from fedgen.plugins.sites.client.request import Answer, Request, parse_request
from fedgen.privacy.fixed_point import on_grid
from fedgen.wire import bundle

ROUNDS = 3

Server = Callable[[str, Request, Callable[[str, Request], Answer | str]], Answer | str]
"""(participant, what an honest server asks it, how to ask) -> what the server takes for the answer."""


class Study:
    """Three participants that hold back samples.  last: all requests and answers of the sum of their metrics."""

    def __init__(self, folder: Path, join: Joining) -> None:
        self.folder = folder
        self.transport: MemoryTransport = join(sites.shared_out(experiment(), folder))
        self.last: list[tuple[str, Request, Answer | str]] = []

    def play(self, server: Server = lambda name, request, ask: ask(name, request), **tables: Any) -> Result:
        usual = self.transport.answered

        def answered(name: str, request: Request) -> Answer | str:
            kind, head, _ = parse_request(request.common)
            if head.get("round") != self.asked.federation.rounds or kind == "model":
                return usual(name, request)
            self.last.append((name, request, server(name, request, usual)))
            return self.last[-1][2]

        self.transport.answered = answered  # type: ignore[method-assign]
        self.asked: Experiment = experiment(**{"data": {"client_test": 0.2}, **SECURE, **tables})
        return played(self.asked, self.folder, sites.sites_file(self.folder, answer_timeout_s=0.1))

    def here(self, name: str, metric: str = "accuracy") -> float:
        return float(common_of(self.transport, name).facts["here"][metric])


@pytest.fixture
def study(joined: Joining, tmp_path: Path) -> Study:
    return Study(tmp_path, joined)


def measures(request: Request) -> bool:
    return parse_request(request.common)[0] == "measure"


def other(request: Request, **head: Any) -> Request:
    """With another model."""
    _, usual, tensors = parse_request(request.common)
    return Request(bundle({**usual, **head}, {**tensors, "model": 0 * tensors["model"]}), request.details)


def refusal(answer: Answer | str) -> str:
    assert isinstance(answer, Answer)
    return str(answer.reply["refused"])


@pytest.mark.ci
def test_each_site_sees_its_own_metrics_beside_the_mean_of_all(study: Study) -> None:
    result = study.play(tracking={"report": True})
    for metric in ("accuracy", "loss"):
        mean = np.mean([study.here(name, metric) for name in NAMES])
        assert result.metrics[f"client_{metric}"] == pytest.approx(mean, abs=1e-9)
    assert (
        f"held-out samples, accuracy {result.metrics['client_accuracy']:.4g}, "
        in common_of(study.transport, "bern").metrics_text
    )
    assert [record.round for record in result.records if "client_loss" in record.metrics] == [ROUNDS - 1]
    assert not [name for name in result.metrics if "median" in name or "worst" in name]
    assert "cannot be understood" not in (result.folder / "report.html").read_text()


@pytest.mark.ci
def test_the_server_sees_no_single_sites_metrics(study: Study) -> None:
    folder = study.play().folder
    heard = [each.message + json.dumps(each.reply).encode() for _, _, each in study.last if isinstance(each, Answer)]
    heard += [path.read_bytes() for path in folder.rglob("*") if path.is_file()]
    for name in NAMES:
        loss = torch.tensor([[study.here(name, "loss")]], dtype=torch.float64)
        forms = (loss.numpy().tobytes(), on_grid(loss, torch.ones(1)).numpy().tobytes(), repr(loss.item())[:9].encode())
        assert not any(form in each for form in forms for each in heard)
    assert not (folder / "clients.csv").exists()


@pytest.mark.release
def test_personal_models_are_evaluated_together(study: Study) -> None:
    assert 0 < study.play(training={"method": "ditto"}).metrics["client_accuracy"] <= 1


@pytest.mark.ci
def test_a_run_that_stops_early_is_evaluated_at_its_end(study: Study) -> None:
    stop = {"rounds": 20, "stop": {"on": "train_loss", "patience": 1, "min_delta": 9.0}}
    result = study.play(federation=stop)
    assert result.rounds < 20
    assert result.metrics["client_accuracy"] == pytest.approx(np.mean([*map(study.here, NAMES)]))


@pytest.mark.release
def test_a_site_that_gets_the_model_later_receives_the_mean_of_the_others(study: Study) -> None:
    def server(name: str, request: Request, ask: Callable[[str, Request], Answer | str]) -> Answer | str:
        study.transport.silent = {"chur"} if measures(request) else study.transport.silent
        return ask(name, request)

    result = study.play(server)
    assert result.metrics["client_accuracy"] == pytest.approx((study.here("basel") + study.here("bern")) / 2)
    study.transport.silent = set()
    resume(result.folder)
    assert common_of(study.transport, "chur").facts["metrics"]["client_accuracy"] == result.metrics["client_accuracy"]


@pytest.mark.ci
def test_a_single_site_gives_no_mean(study: Study) -> None:
    result = study.play(lambda name, request, ask: ask(name, request) if name == "bern" else "it is not connected")
    assert "client_accuracy" not in result.metrics
    assert common_of(study.transport, "bern").metrics_text.endswith("at the server")


@pytest.mark.release
def test_a_metric_that_one_site_lacks_is_not_reported(study: Study) -> None:
    """Else the sum could be what a single one has."""
    for name in ("bern", "chur"):
        x = np.load(study.folder / f"{name}.npz")["x"]
        np.savez(study.folder / f"{name}.npz", x=x, y=np.zeros(len(x), dtype=np.int64))
    result = study.play(model={"metrics": ["accuracy", "auc"]})
    assert np.isnan([study.here(name, "auc") for name in NAMES]).tolist() == [False, True, True]
    assert "client_accuracy" in result.metrics
    assert result.metrics.get("client_auc") is None


@pytest.mark.ci
def test_nothing_is_evaluated_under_a_target_epsilon(study: Study) -> None:
    study.play(privacy={"sums": "secure", "unit": "sample", "epsilon": 8.0})
    assert not study.last


@pytest.mark.ci
def test_other_evaluation_requests_are_refused(study: Study) -> None:
    def server(name: str, request: Request, ask: Callable[[str, Request], Answer | str]) -> Answer | str:
        if not measures(request):
            return ask(name, request)
        unmasked = {key: value for key, value in request.details.items() if key not in ("sum", "mail")}
        for details in (unmasked, {**request.details, "mail": {}}):
            answer = ask(name, Request(request.common, details))
            assert isinstance(answer, Answer)
            assert not answer.message
        assert "refused" in ask(name, other(request, round=1)).reply  # type: ignore[union-attr]
        honest = ask(name, request)
        assert "more distinct requests" in refusal(ask(name, other(request)))
        return honest

    assert "client_accuracy" in study.play(server).metrics


@pytest.mark.ci
def test_a_server_that_sends_one_site_another_model_learns_nothing(study: Study) -> None:
    """It would know what the others say of a model of zeros."""
    result = study.play(
        lambda name, request, ask: ask(name, other(request) if measures(request) and name != "bern" else request)
    )
    assert "client_loss" not in result.metrics


@pytest.mark.ci
def test_a_server_gets_no_second_sum_without_one_site(study: Study) -> None:
    first = study.play()
    assert "client_accuracy" in first.metrics
    first.folder.rename(study.folder / "first")
    second = study.play(lambda name, request, ask: "it is not connected" if name == "chur" else ask(name, request))
    assert "client_accuracy" not in second.metrics
    assert "aggregated over other sites before" in refusal(study.last[-2][2])
