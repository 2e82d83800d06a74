"""A custom module must not read the tokens that it predicts, and its tied head stays frozen under adapters."""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from fedgen import Experiment
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.causality import check_causal
from fedgen.server.run.loop_choice import check_federation

MODULE = """
from torch import nn

class Reader(nn.Module):
    def __init__(self, both_ways: bool = False):
        super().__init__()
        self.tokens, self.head = nn.Embedding(8, 6), nn.Linear(6, 8, bias=False)
        self.inner = nn.GRU(6, 3 if both_ways else 6, batch_first=True, bidirectional=both_ways)
        self.head.weight = self.tokens.weight

    def forward(self, x):
        return self.head(self.inner(self.tokens(x))[0])

class Masking(Reader):
    def forward(self, x):
        return nn.functional.pad(super().forward(x)[..., :-1], (0, 1), value=float("-inf"))
"""

Make = Callable[..., Experiment]


@pytest.fixture
def experiment(tmp_path: Path, user_module: Callable[[str, str], Path]) -> Make:
    user_module("own_reader", MODULE)
    x = np.random.default_rng(0).integers(8, size=(20, 7))

    def make(y: np.typing.NDArray[np.int64] = x[:, 1:], **model: object) -> Experiment:
        np.savez(tmp_path / "tokens.npz", x_train=x[:, :-1], y_train=y, targets="tokens")
        return Experiment(
            data={"dataset": {"name": "features", "path": "tokens.npz"}, "clients": 2, "partition": "iid"},
            model={"name": "own_reader:Reader", "loss": "token_cross_entropy", "metrics": [], **model},
            training={"engine": "sequential"},
            runtime={"backend": "serial", "data_dir": str(tmp_path)},
        )

    return make


@pytest.mark.ci
def test_a_non_causal_module_is_refused_only_for_a_new_run_on_next_tokens(experiment: Make) -> None:
    with pytest.raises(SettingError, match="not causal"):
        check_federation(experiment(both_ways=True), begins=True)
    check_federation(experiment(both_ways=True))
    check_federation(experiment(), begins=True)
    check_federation(experiment(np.arange(120).reshape(20, 6) % 8, both_ways=True), begins=True)


@pytest.mark.ci
def test_an_infinite_logit_does_not_hide_that_a_module_reads_ahead(experiment: Make) -> None:
    def check(both_ways: bool) -> None:
        federation = Federation(experiment(name="own_reader:Masking", both_ways=both_ways))
        check_causal(federation.experiment, federation.learner.model, federation.dataset)

    check(both_ways=False)
    with pytest.raises(SettingError, match="not causal"):
        check(both_ways=True)


@pytest.mark.ci
@pytest.mark.parametrize("subset", ["lora", "biases"])
def test_a_tied_head_stays_frozen(subset: str, experiment: Make) -> None:
    for legacy in (False, True):
        shapes = check_federation(experiment(trained={"name": subset, "legacy": legacy})).learner.model.layout.shapes
        assert any(name.startswith("tokens.") for name in shapes) == legacy
