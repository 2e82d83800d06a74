"""The last check of a run with custom modules: `result.model()` must behave like the model that was scored.

A test sample exists in three forms:

- *raw*: as the user's data set has it, and as the user will pass it to `result.model()`.
- *loaded*: as the run holds it, after any conversion, encoder or standardisation.
- *prepared*: also normalised, if the method asks for that. The run has scored the module on this form.

The check has two stages. `check_raw_samples` takes a few samples, and compares their raw targets with the loaded ones,
and the outputs of `result.model()` for raw inputs with those of the bare module for prepared ones. `describe_mismatch`
reports that result, or else compares the saved model's loss on the whole test set with that of the last round.
"""

from dataclasses import dataclass
from math import isclose, isfinite
from pathlib import Path

import torch
from torch import Tensor, nn

from fedgen.contracts.dataset import Dataset, RawTest
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.origin import names_custom_code
from fedgen.custom.tracebacks import format_exception
from fedgen.data.embedded.custom_encoder import embed
from fedgen.data.embedded.embeddings import EncodedInputReader
from fedgen.data.preparation import Preparation
from fedgen.data.targets import as_given
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.files.folders import data_folder
from fedgen.machine.compilation import without_compilation
from fedgen.machine.device import on_host
from fedgen.machine.random_generator import own_global_generators
from fedgen.server.run.trained.trained_model import TrainedModel
from fedgen.server.run.trained.trained_module import embedding_factor, standardising
from fedgen.tracking.result import Result

MISMATCH = "model_mismatch"
"""The event of a run that fails this check."""

TOLERANCE = 0.02
TOLERANCE_BF16 = 0.25
"""The relative differences that rounding may cause, also between devices."""


@dataclass(frozen=True)
class RawCheck:
    """The result of `check_raw_samples`.

    Attributes:
        problem: How the raw samples give other targets or outputs than the scored ones; "" if they do not.
        is_repeatable: Whether the module's results depend on neither seed nor batch. Only then can they be compared.
    """

    problem: str = ""
    is_repeatable: bool = False


@without_compilation()
def check_raw_samples(federation: Federation, module: nn.Module, preparation: Preparation) -> RawCheck:
    """Pass a few test samples through the saved module, as the data set has them and as the run has scored them."""
    dataset = federation.dataset
    raw = _choose_samples(dataset)
    device = federation.learner.device
    loaded_x = dataset.test_x[raw.numbers].to(device)
    loaded_y = dataset.test_y[raw.numbers].to(device)
    prepared_x = preparation.normalise(federation.learner.model.in_own_units(loaded_x))
    # A second read differs if a transform draws from a generator without a seed.
    is_read_repeatable = torch.equal(loaded_x, dataset.test_x[raw.numbers].to(device))
    is_repeatable = is_read_repeatable and _is_repeatable(federation, module, prepared_x, loaded_y)

    problem = _compare_targets(dataset, raw, on_host(loaded_y))
    can_compare_outputs = is_repeatable and federation.experiment.training.compute_loss is None
    if problem or not can_compare_outputs:
        return RawCheck(problem, is_repeatable)
    try:
        raw_x = _raw_inputs_after_encoder(federation, preparation, raw, loaded_x)
    except Exception as error:
        raise_if_bug()
        return RawCheck(f"the encoder fails on the raw test samples ({format_exception(error)})", is_repeatable)
    unused_folder = Path()  # computing outputs reads no file of the run
    trained = TrainedModel(module, preparation, unused_folder)
    if preparation.model_scaling.inputs:  # the module takes the samples of `load_data`
        raw_x = preparation.scaling.on(raw_x.device).scaled(raw_x) if preparation.scaling else raw_x.float()
    return RawCheck(_compare_outputs(trained, raw_x, prepared_x), is_repeatable)


def _choose_samples(dataset: Dataset) -> RawTest:
    """Return the test samples to compare: their indices as `numbers`, and their raw `x` and `y`, which may be None."""
    if dataset.raw_test is not None:  # only a user's data set keeps raw samples
        return dataset.raw_test
    evenly_spaced_indices = RawTest.spread(dataset.test_x)
    return RawTest(numbers=evenly_spaced_indices)


def _is_repeatable(federation: Federation, module: nn.Module, x: Tensor, y: Tensor) -> bool:
    """Return whether the losses of the samples stay the same with another seed, and in a batch of half the size."""
    model = federation.learner.model
    # A half needs two samples for batch normalisation, and `compute_loss` gives one loss for its whole batch.
    can_halve = len(y) > 3 and federation.experiment.training.compute_loss is None
    count = len(y) // 2 if can_halve else len(y)
    try:
        with federation.seeded("method", "evaluate"):
            losses = model.evaluate_module(module, x, y)["loss"][:count]
            other_seed = model.seed ^ 1
            reseeded = model.replace(seed=other_seed)
            repeated_losses = reseeded.evaluate_module(module, x[:count], y[:count])["loss"]
    except Exception:  # the module has been scored, so it needs batches of another size
        raise_if_bug()
        return False
    return bool(torch.allclose(losses, repeated_losses, rtol=_tolerance(federation) / 10, atol=1e-5))


def _compare_targets(dataset: Dataset, raw: RawTest, loaded_y: Tensor) -> str:
    """Describe the first target that was scored with another value than the data set has; "" if there is none."""
    if raw.y is None or dataset.given_y is None:
        return ""
    # Restore the dtype, shape and labels with which the user has given the targets.
    in_raw_form = as_given(dataset.given_y, loaded_y, dataset.given_labels)
    scored_y = in_raw_form.double().reshape(len(loaded_y), -1)
    raw_y = raw.y.double().reshape(len(loaded_y), -1)
    differences = (~scored_y.isclose(raw_y)).nonzero()
    if not len(differences):
        return ""
    row, column = differences[0].tolist()
    return (
        f"test sample {int(raw.numbers[row])} has the target {float(raw_y[row, column]):g} in the data set, and "
        f"was scored against {float(scored_y[row, column]):g}"
    )


def _raw_inputs_after_encoder(
    federation: Federation, preparation: Preparation, raw: RawTest, loaded_x: Tensor
) -> Tensor:
    """Return what a user would pass to the trained module for these samples.

    Raw inputs that the data set has kept go through the run's encoder, if there is one. If it has kept none, the
    scaling of the loaded inputs is undone instead.
    """
    reader = preparation.intake
    if isinstance(reader, EncodedInputReader) and raw.x is not None:
        encoder = reader.module(data_folder(federation.experiment.runtime.data_dir)).to(loaded_x.device)
        with torch.no_grad(), own_global_generators():
            return embed(encoder, raw.x.to(loaded_x.device, copy=True))
    inputs = _kept_or_reconstructed_inputs(federation.dataset, raw, loaded_x)
    # If they were reconstructed from loaded embeddings, undo the scaling that the data set has applied to these.
    factor = embedding_factor(preparation)
    return inputs if factor == 1 else inputs / factor


def _kept_or_reconstructed_inputs(dataset: Dataset, raw: RawTest, loaded_x: Tensor) -> Tensor:
    """Return the raw samples, or reconstruct them from the loaded ones if the data set has kept none.

    They are float64 if they will be standardised, which loses no digits, and otherwise have the dtype of `loaded_x`.
    """
    if dataset.scaling is None:
        return loaded_x if raw.x is None else raw.x.to(loaded_x)
    if raw.x is None:
        return dataset.scaling.on(loaded_x.device).restored(loaded_x.double())
    return raw.x.to(loaded_x.device, torch.float64)


def _compare_outputs(trained: TrainedModel, raw_x: Tensor, prepared_x: Tensor) -> str:
    """Describe how the outputs for raw samples differ from those for prepared ones; "" if they agree."""
    try:
        expected = trained.outputs(prepared_x.clone()).reshape(len(raw_x), -1)
    except SettingError:  # only a custom method can evaluate this module
        return ""
    try:
        with standardising(trained.module, trained.preparation):  # it then prepares its inputs, like result.model()
            outputs = trained.outputs(raw_x.clone()).reshape(len(raw_x), -1)
    except SettingError as error:
        return f"result.model() fails on the raw test samples ({format_exception(error.__cause__ or error)})"
    scale = float(expected.nan_to_num(nan=0, posinf=0, neginf=0).abs().max())
    is_close = outputs.isclose(expected, rtol=TOLERANCE, atol=TOLERANCE * scale + 1e-6, equal_nan=True).all(1)
    differing = int((~is_close).sum())
    if differing <= len(raw_x) // 4:  # rounding may flip a discrete choice of the module
        return ""
    return (
        f"result.model() gives other outputs for {differing} of {len(raw_x)} raw test samples than for these samples "
        "as they were scored; check that neither the data set nor your code changes them"
    )


def _tolerance(federation: Federation) -> float:
    experiment = federation.experiment
    is_coarse = experiment.training.precision == "bf16" or experiment.model.frozen_dtype != "float32"
    return TOLERANCE_BF16 if is_coarse else TOLERANCE


def describe_mismatch(federation: Federation, result: Result, check: RawCheck) -> str:
    """Say how `result.model()` differs from the model that was scored, given its `saved_metrics`; "" if it does not."""
    experiment = federation.experiment
    if check.problem:
        return check.problem
    # The metrics of gossip are means over the peers, and a custom method may evaluate in its own way.
    methods = (experiment.training.method, *experiment.training.wrappers)
    has_custom_method = any(names_custom_code(method.name) for method in methods)
    if experiment.federation.mode != "star" or has_custom_method or not check.is_repeatable:
        return ""
    saved_loss = (result.saved_metrics or {}).get("loss")
    logged_loss = result.records[-1].metrics.get("loss") if result.records else None
    if saved_loss is None or logged_loss is None:
        return ""
    tolerance = _tolerance(federation)
    if not isfinite(logged_loss) or isclose(saved_loss, logged_loss, rel_tol=tolerance, abs_tol=tolerance / 20):
        return ""
    return (
        f"result.model() has the test loss {saved_loss:.4g}, and the run has scored {logged_loss:.4g}; check that the "
        "module keeps all its state in state_dict()"
    )
