"""The findings of a *probe*, which tries the model on a few samples before the run (`probing.py`).

Only one process probes, and records the findings in its model. `ProbeResult.of` copies them out, and
`ProbeResult.apply_to` gives them to the model of another process. Two findings are applied while that model is built:
`last_layer` in `unprobed_model.py`, and `task` in `model_setup.py`. Those such as `engine` are not part of a model.
`local_tensors` becomes the model's `client_buffers`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from fedgen.contracts.dataset import Dataset
from fedgen.contracts.outputs import OutputForm
from fedgen.evaluation.units import Units
from fedgen.federation.trials.adapted_measures import adapt_measures
from fedgen.models.base.flat_model import GradientReach
from fedgen.models.changing_buffers import StatePolicy
from fedgen.models.custom_task import TaskFindings, TaskModel
from fedgen.models.frozen_cache import FrozenLayers
from fedgen.models.hub.prompt_trial import PromptFindings, PromptKey
from fedgen.models.inspection.last_layer import LastLayer
from fedgen.models.model import Model
from fedgen.settings.sections import ModelSection


@dataclass(frozen=True)
class EvaluationFindings:
    """The keys of the result of `training.evaluate`, the units of these metrics, and whether it read no sample."""

    keys: tuple[str, ...] = ()
    units: Units = field(default_factory=Units)
    ignores_loader: bool = False


@dataclass(frozen=True)
class ProbeResult:
    """The findings of a probe. They can be pickled, and hold neither weights nor samples.

    Attributes:
        last_layer: The names of the parameters of the model's head.
        local_tensors: The buffers and frozen parameters that change in training and stay with each client.
        changing_attribute: The name of a plain attribute of the module that changes in training, or "".
        changes_only_weights: Whether training changes nothing but parameters, running statistics and their counters.
        channels_last: Whether the module gets images in torch's channels-last memory format.
        smallest_batch: The fewest samples on which it can train.
        ignores_padding: Whether texts may pass through it in groups of similar length.
        frozen: The frozen layers whose outputs can be cached.
        engine, engine_reason: The training engine, and why no faster one was chosen.
        form: What the outputs mean, such as logits or probabilities.
        task: What `training.compute_loss` returns.
        policy: Which of the tensors that change without a gradient are aggregated.
        reach: Which parameters the gradient of the loss reaches.
        operations: The floating-point operations of training on one sample, if they were counted.
        gpu_note: A note on what could not be tried for lack of a GPU.
        evaluation: What `training.evaluate` has shown on the initial model.
        shift_units: The calibrated units of `model.trained = "shifts"`.
        prompts: What the trials of `model.prompt` have found for GPU runs.
        model_has_run: Whether the model could be tried at all.
    """

    last_layer: frozenset[str]
    local_tensors: tuple[str, ...]
    changing_attribute: str
    changes_only_weights: bool
    channels_last: bool
    smallest_batch: int
    frozen: FrozenLayers
    engine: str
    engine_reason: str
    form: OutputForm | None = None
    task: TaskFindings = field(default_factory=TaskFindings)
    policy: StatePolicy | None = None
    reach: GradientReach = field(default_factory=GradientReach)
    operations: float | None = None
    gpu_note: str = ""
    evaluation: EvaluationFindings = field(default_factory=EvaluationFindings)
    shift_units: tuple[float, ...] | None = None
    prompts: Mapping[PromptKey, PromptFindings] = field(default_factory=dict)
    model_has_run: bool = True
    ignores_padding: bool = False

    @classmethod
    def of(cls, model: Model, engine: str, engine_reason: str) -> ProbeResult:
        finder = model.find_last_layer  # this callable keeps the names of the parameters that it has found
        assert isinstance(finder, LastLayer)
        frozen = model.frozen.with_empty_cache()
        frozen.disk_cache = None
        return cls(
            last_layer=frozenset(finder.names),
            local_tensors=model.client_buffers,
            changing_attribute=model.changing_attribute,
            changes_only_weights=model.changes_only_weights,
            channels_last=model.channels_last,
            smallest_batch=model.smallest_batch,
            frozen=frozen,
            engine=engine,
            engine_reason=engine_reason,
            form=model.form,
            task=model.findings if isinstance(model, TaskModel) else TaskFindings(),
            policy=model.policy,
            reach=model.reach,
            ignores_padding=model.ignores_padding,
        )

    @classmethod
    def of_pretrained(cls, engine: str) -> ProbeResult:
        """Return what holds for every model of transformers, which is enough for one that is only read."""
        return cls(
            last_layer=frozenset(),
            local_tensors=(),
            changing_attribute="",
            changes_only_weights=True,
            channels_last=False,
            smallest_batch=1,
            frozen=FrozenLayers(),
            engine=engine,
            engine_reason="",
        )

    @classmethod
    def without_trial(cls, note: str) -> ProbeResult:
        """Return what is enough to build a federation that trains nothing."""
        return replace(
            cls.of_pretrained("sequential"),
            changes_only_weights=False,
            operations=0.0,
            gpu_note=note,
            model_has_run=False,
        )

    def apply_to(self, model: Model, section: ModelSection, dataset: Dataset) -> tuple[Model, FrozenLayers]:
        """Return the model with these findings, and its frozen layers with an empty cache. No forward pass is run."""
        configured_policy = model.policy  # from the settings alone, whereas `self.policy` includes the findings
        user_names_changing_tensors = bool(configured_policy.aggregated)  # in the setting `model.aggregated_tensors`
        probed = adapt_measures(section, model, self.form, dataset).replace(
            form=self.form,
            client_buffers=self.local_tensors,
            changing_attribute=self.changing_attribute,
            changes_only_weights=self.changes_only_weights and not user_names_changing_tensors,
            policy=self.policy or configured_policy,
            reach=self.reach,
            ignores_padding=self.ignores_padding,
            channels_last=self.channels_last,
            smallest_batch=self.smallest_batch,
        )
        return probed, self.frozen.with_empty_cache()
