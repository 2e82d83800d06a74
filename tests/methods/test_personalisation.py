"""Methods in which parts of the model stay with the clients: which models they can divide."""

from collections.abc import Callable
from typing import Any

import pytest

from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.settings.experiment import Experiment

SUBSPACE = {"name": "subspace", "size": 20}


@pytest.mark.parametrize(
    ("method", "model", "message"),
    [
        ("fedrep", {"name": "logistic"}, "both must be trained"),
        ("fedrep", {"name": "mlp", "trained": "head"}, 'model.trained = "all"'),
        ("fedrep", {"name": "mlp", "trained": SUBSPACE}, 'model.trained = "all"'),
        ("fedbn", {"name": "mlp"}, 'set model.norm = "batch"'),
        ("fedbn", {"name": "mlp", "norm": "batch", "trained": "head"}, 'model.trained = "all"'),
        ("fedbn", {"name": "mlp", "norm": "batch", "trained": SUBSPACE}, 'model.trained = "all"'),
    ],
)
def test_a_model_without_both_parts_is_refused(
    method: str, model: dict[str, Any], message: str, tiny: Callable[..., Experiment]
) -> None:
    with pytest.raises(SettingError, match=message):
        Federation(tiny(training={"method": method}, model=model))
