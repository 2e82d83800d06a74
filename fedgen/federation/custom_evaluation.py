"""Builds the `Evaluator` of `training.evaluate`, and tries that function on the initial model.

The user's function returns {name: number} for a whole set of samples. It may *declare* more through the attributes
`weight`, `leading` and `lower_is_better`. `KEY` is the name of the setting, for messages.
"""

from collections.abc import Mapping
from contextlib import suppress
from math import ceil, inf, isclose, nan

import torch
from torch import Tensor, nn

from fedgen.contracts.dataset import Dataset
from fedgen.contracts.method import EvalData, Evaluator
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.custom.device_transfer import criterion_on
from fedgen.custom.tracebacks import format_exception
from fedgen.custom.wrapped_functions import declared_by
from fedgen.errors import FedgenError, SettingError, suggest
from fedgen.evaluation.metric_names import MetricName
from fedgen.evaluation.scalars import SetScalar, find_direction
from fedgen.evaluation.units import Units
from fedgen.federation.components import Components
from fedgen.federation.custom_training import load_function
from fedgen.federation.trials.probe_result import EvaluationFindings
from fedgen.lazy_samples import on_device, subset
from fedgen.machine.compilation import without_compilation
from fedgen.machine.device import HOST
from fedgen.models.base.model_scaling import folded
from fedgen.models.tensor_kinds import list_module_tensors
from fedgen.parameters import Tensors
from fedgen.training.evaluate import KEY, EvaluateContext, EvaluateFunction

SAMPLES_FOR_UNIT = 50

SAMPLES_ON_HOST = 32


class CustomEvaluation:
    """The user's test loop with what it declares. It replaces the loss and the metrics on all held-out sets.

    Args:
        components: The model and the method.
        dataset: The data set, on whose test samples the function is tried.
        findings: What another process has found out about the function. By default, it is tried on the initial model.

    Attributes:
        weight: The key whose value weights a client's result, or None for its number of samples.
        measures: The reported metrics, which are all other keys.
        leading: The metric that is shown first and chooses the best round.
        evaluator: Evaluates a state with the function.
    """

    def __init__(self, components: Components, dataset: Dataset, findings: EvaluationFindings | None = None) -> None:
        training = components.experiment.training
        function = load_function(KEY, training.evaluate, "model", "loader", "context")
        assert function is not None
        self._model = components.learner.model
        self._function = EvaluateFunction(criterion_on(function, self._model.device), self._model, training.batch_size)
        self.weight: str | None = declared_by(function, "weight", None)
        if findings is None:
            findings = self._find(components, dataset)
            _check_declarations(function, findings.keys)
        self.findings = findings

        # A direction is True if lower is better, and None if that is unknown.
        directions = {name: find_direction(function, name) for name in findings.keys if name != self.weight}
        self.measures = {name: SetScalar(lower_is_better) for name, lower_is_better in directions.items()}
        known_directions = {name: lower for name, lower in directions.items() if lower is not None}
        self.evaluator = Evaluator(self._evaluate_state, known_directions)
        self.leading: str = declared_by(function, "leading", _default_leading_metric(list(self.measures)))

    def _find(self, components: Components, dataset: Dataset) -> EvaluationFindings:
        """Try the function on the test set or, in a process that only plans a GPU run, on a few of its samples."""
        if components.experiment.training.on_gpu and self._model.device == HOST:
            few = slice(0, None, ceil(len(dataset.test_y) / SAMPLES_ON_HOST))
            with suppress(SettingError):  # the function may need whole sets
                return EvaluationFindings(tuple(self._try_initial_model(components, dataset, few)))
        result = self._try_initial_model(components, dataset)
        ignores_loader = not self._function.has_read_loader
        units = Units().after(result) if ignores_loader else self._find_units(components, dataset, result)
        return EvaluationFindings(tuple(result), units, ignores_loader)

    @without_compilation()
    def _try_initial_model(
        self, components: Components, dataset: Dataset, part: slice | None = None
    ) -> Mapping[str, float]:
        device = self._model.device
        training = components.experiment.training
        if components.method.layout != self._model.layout:
            raise SettingError(
                f"{KEY} needs one module, and training.method {training.method.name!r} keeps another state; override "
                "`evaluate` or `state_evaluator` in the method instead"
            )
        state = {"model": self._model.initial(components.streams, 0)}
        x, y = (each if part is None else subset(each, part) for each in (dataset.test_x, dataset.test_y))
        eval_data = EvalData(dataset.x, dataset.y, on_device(x, device), on_device(y, device))
        try:
            with cuda_as_host(training.on_gpu and device == HOST):  # x.cuda() then works without a GPU
                return self._evaluate_state(state, eval_data)
        except FedgenError as error:
            raise SettingError(str(error)) from error
        except Exception as error:
            raise SettingError(f"{KEY} failed on the initial model ({format_exception(error)})") from error

    def _find_units(self, components: Components, dataset: Dataset, result: Mapping[str, float]) -> Units:
        """Return the units of the function's metrics, given its result for the initial model.

        With many classes, an accuracy in per cent may be below 1. If a value could be that, the function also gets
        small parts of the test set, in which a single correct sample gives 2 %, until one decides.
        """
        samples = len(dataset.test_y)
        units = Units().after(result)
        undecided = {name for name, value in result.items() if _may_be_small_percentage(name, value, samples)}
        with suppress(SettingError):  # the function may need whole sets
            for first in range(0, samples if undecided else 0, SAMPLES_FOR_UNIT):
                of_part = self._try_initial_model(components, dataset, slice(first, first + SAMPLES_FOR_UNIT))
                units = units.after(of_part)
                if not (undecided := {name for name in undecided if of_part.get(name) == 0}):
                    break
        return units

    def _evaluate_state(self, state: Tensors, eval_data: EvalData) -> Mapping[str, float]:
        """Call the function with a new module, so that nothing that it caches or changes reaches another call."""
        module = folded(self._model.module_at(state["model"]), self._model.scaling)
        tensors = list_module_tensors(module)
        initial_local_tensors = self._model.initial_client_buffers
        for name in self._model.local_statistics:  # these buffers stay with the clients, so the state lacks them
            tensors[name].copy_(initial_local_tensors[name])
        with self._model.guard_frozen(KEY, module):
            return self.evaluate_module(module, eval_data)

    def evaluate_module(self, module: nn.Module, eval_data: EvalData) -> Mapping[str, float]:
        """Return the function's result for a module that has its own weights, and any scaling folded in."""
        split = "test" if eval_data.first else "validation"  # the test set is evaluated first
        context = EvaluateContext(split, eval_data.round, eval_data.client, self._model.device)
        return self._function(module, self._model.in_own_units(eval_data.x), eval_data.y, context)

    def per_sample(self, result: Mapping[str, float], y: Tensor) -> Tensors:
        """Spread a result over the s samples with targets y, as fedgen passes all metrics on as values per sample.

        {"f1": 0.8} gives each sample [0.8], or [0.8, weight] if a weight is declared. A missing key becomes NaN.
        """
        new_names = [name for name in result if name not in self.findings.keys]
        if new_names:
            raise FedgenError(
                f"{KEY} returned {new_names[0]!r}, which its first result lacked; always return the same keys, with "
                "None where a metric is undefined"
            )
        weight = self._read_weight(result)
        per_sample = {}
        for name, repeat_per_sample in self.measures.items():
            value = result.get(name, nan)
            columns = [value] if weight is None else [value, weight]
            per_sample[name] = repeat_per_sample(torch.tensor(columns, dtype=torch.float64), y)
        return per_sample

    def _read_weight(self, result: Mapping[str, float]) -> float | None:
        """Return the weight of a result, or None if the function declares none."""
        if self.weight is None:
            return None
        weight = result.get(self.weight, nan)
        if not 0 <= weight < inf:
            raise FedgenError(f"{KEY} returned the weight {self.weight!r} = {weight}; it must be 0 or more")
        return weight


def _may_be_small_percentage(name: str, value: float, samples: int) -> bool:
    """Return whether a value up to 1 is a whole number of these samples in per cent."""
    count = value * samples / 100
    return MetricName.of(name).is_share and 0 < value <= 1 and isclose(count, round(count), rel_tol=1e-4)


def _default_leading_metric(names: list[str]) -> str:
    """Return the first metric that is not a loss, or else the first loss; "" if there are no names."""
    for name in names:
        if not MetricName(name).is_loss:
            return name
    return names[0] if names else ""


def _check_declarations(function: object, names: tuple[str, ...]) -> None:
    """Raise SettingError unless the names of the function's result can be reported, and its attributes name them."""
    weight = declared_by(function, "weight", None)
    metrics = [name for name in names if name != weight]
    if not metrics:
        raise SettingError(f'{KEY} returned no metric; return one, as in {{"f1": f1}}')
    for name in metrics:
        without_prefix = MetricName.of(name).measure
        if not name or name != without_prefix:
            raise SettingError(
                f"{KEY} returns {name!r}; name it without a prefix such as train_, validation_, worst_ or client_, "
                "which fedgen adds itself"
            )
    directions = declared_by(function, "lower_is_better", {})
    if not isinstance(directions, Mapping):
        raise SettingError(f'{KEY}: its lower_is_better must be a dictionary, such as {{"{metrics[0]}": {directions}}}')
    _check_is_returned("weight", weight, [*names])
    _check_is_returned("leading", declared_by(function, "leading", None), metrics)
    for name in directions:
        _check_is_returned("lower_is_better", name, metrics)


def _check_is_returned(attribute: str, name: object, returned: list[str]) -> None:
    if name is not None and name not in returned:
        raise SettingError(
            f"{KEY}: its attribute {attribute} names {name!r}, which it does not return; {suggest(str(name), returned)}"
        )
