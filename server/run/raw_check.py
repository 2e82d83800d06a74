"""The last check of a run with custom modules: `result.model()` must do on the raw samples what was scored."""

from __future__ import annotations

from dataclasses import dataclass
from math import isclose, isfinite
from pathlib import Path

import torch
from torch import Tensor, nn

from fedgen.contracts.dataset import Dataset, RawTest
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.tracebacks import format_exception
from fedgen.data.embeddings import EncodedInputReader
from fedgen.data.own_encoder import embed
from fedgen.data.preparation import Preparation
from fedgen.data.targets import as_given
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.files.folders import data_folder
from fedgen.machine.device import on_host
from fedgen.machine.generator import own_global_generators
from fedgen.server.run.trained_model import TrainedModel
from fedgen.server.run.trained_module import embedding_factor, standardising
from fedgen.tracking.result import Result

MISMATCH = "model_mismatch"
"""The event of a run that fails this check."""

TOLERANCE, TOLERANCE_BF16 = 0.02, 0.25
"""The relative differences that rounding may cause, also between devices."""


@dataclass(frozen=True)
class RawCheck:
    """The `problem` with the raw samples, if any, and whether the module `is_repeatable` for any seed and batch."""

    problem: str = ""
    is_repeatable: bool = False


def check_raw_samples(federation: Federation, module: nn.Module, preparation: Preparation) -> RawCheck:
    """Pass a few test samples through the saved module, as the data set has them and as the run has scored them."""
    dataset, device = federation.dataset, federation.learner.device
    raw = dataset.raw_test or RawTest(RawTest.spread(dataset.test_x))
    test = federation.evaluations[0]
    x, y = (part[raw.numbers.to(device)] for part in (test.x, test.y))
    prepared = preparation.normalise(x)
    is_read_alike = torch.equal(x, test.x[raw.numbers.to(device)])  # which a generator without a seed prevents
    is_repeatable = is_read_alike and _is_repeatable(federation, module, prepared, y)
    problem = _compare_targets(dataset, raw, on_host(y))
    if not problem and is_repeatable and federation.experiment.training.compute_loss is None:
        try:
            inputs = _head_inputs(federation, preparation, raw, x)
        except Exception as error:
            raise_if_bug()
            return RawCheck(f"the encoder fails on the raw test samples ({format_exception(error)})", is_repeatable)
        problem = _compare_outputs(TrainedModel(module, preparation, Path()), inputs, prepared)
    return RawCheck(problem, is_repeatable)


def _is_repeatable(federation: Federation, module: nn.Module, x: Tensor, y: Tensor) -> bool:
    model = federation.learner.model
    count = len(y) // 2 if len(y) > 3 and federation.experiment.training.compute_loss is None else len(y)
    try:
        with federation.seeded("method", "evaluate"):
            first = model.evaluate_module(module, x, y)["loss"][:count]
            again = model.replace(seed=model.seed ^ 1).evaluate_module(module, x[:count], y[:count])["loss"]
    except Exception:  # the module has been scored, so it needs batches of another size
        raise_if_bug()
        return False
    return bool(torch.allclose(first, again, rtol=_tolerance(federation) / 10, atol=1e-5))


def _compare_targets(dataset: Dataset, raw: RawTest, y: Tensor) -> str:
    if raw.y is None or dataset.given_y is None:
        return ""
    scored, given = (
        each.double().reshape(len(y), -1) for each in (as_given(dataset.given_y, y, dataset.given_labels), raw.y)
    )
    for row, column in (~scored.isclose(given)).nonzero()[:1].tolist():
        return (
            f"test sample {int(raw.numbers[row])} has the target {float(given[row, column]):g} in the data set, and "
            f"was scored against {float(scored[row, column]):g}"
        )
    return ""


def _head_inputs(federation: Federation, preparation: Preparation, raw: RawTest, x: Tensor) -> Tensor:
    """Return what the trained module gets for the raw samples: these themselves, or the outputs of a new encoder."""
    intake = preparation.intake
    if not isinstance(intake, EncodedInputReader) or raw.x is None:
        inputs, factor = _raw_inputs(federation.dataset, raw, x), embedding_factor(preparation)
        return inputs if factor == 1 else inputs / factor
    encoder = intake.module(data_folder(federation.experiment.runtime.data_dir)).to(x.device)
    with torch.no_grad(), own_global_generators():
        return embed(encoder, raw.x.to(x.device, copy=True))


def _raw_inputs(dataset: Dataset, raw: RawTest, x: Tensor) -> Tensor:
    """Return the samples in the data's units. A standardisation takes all digits, and the module itself x's dtype."""
    if dataset.scaling is None:
        return x if raw.x is None else raw.x.to(x)
    return dataset.scaling.on(x.device).restored(x.double()) if raw.x is None else raw.x.to(x.device, torch.float64)


def _compare_outputs(trained: TrainedModel, raw: Tensor, prepared: Tensor) -> str:
    try:
        scored = trained.outputs(prepared.clone()).reshape(len(raw), -1)
    except SettingError:  # only a custom method can evaluate this module
        return ""
    try:
        with standardising(trained.module, trained.preparation):
            outputs = trained.outputs(raw.clone()).reshape(len(raw), -1)
    except SettingError as error:
        return f"result.model() fails on the raw test samples ({format_exception(error.__cause__ or error)})"
    scale = float(scored.nan_to_num(0, 0, 0).abs().max())
    is_close = outputs.isclose(scored, TOLERANCE, TOLERANCE * scale + 1e-6, equal_nan=True).all(1)
    differing = int((~is_close).sum())
    if differing <= len(raw) // 4:  # rounding may flip a discrete choice of the module
        return ""
    return (
        f"result.model() gives other outputs for {differing} of {len(raw)} raw test samples than for these samples as "
        "they were scored; check that neither the data set nor your code changes them"
    )


def _tolerance(federation: Federation) -> float:
    experiment = federation.experiment
    is_coarse = experiment.training.precision == "bf16" or experiment.model.frozen_dtype != "float32"
    return TOLERANCE_BF16 if is_coarse else TOLERANCE


def mismatch(federation: Federation, result: Result, check: RawCheck) -> str:
    """Say how `result.model()` differs from the model that was scored, given its `saved_metrics`; "" if it does not."""
    experiment = federation.experiment
    # The metrics of gossip are means over the peers, and a custom method may evaluate in its own way.
    methods = (experiment.training.method, *experiment.training.wrappers)
    is_same_model = experiment.federation.mode == "star" and not any(":" in each.name for each in methods)
    saved = (result.saved_metrics or {}).get("loss")
    logged = result.records[-1].metrics.get("loss") if result.records else None
    if check.problem or not (is_same_model and check.is_repeatable) or saved is None or logged is None:
        return check.problem
    tolerance = _tolerance(federation)
    if not isfinite(logged) or isclose(saved, logged, rel_tol=tolerance, abs_tol=tolerance / 20):
        return ""
    return (
        f"result.model() has the test loss {saved:.4g}, and the run has scored {logged:.4g}; check that the module "
        "keeps all its state in state_dict()"
    )
