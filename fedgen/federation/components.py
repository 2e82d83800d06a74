"""The components of an experiment that are the same for all participants and need none of their samples."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any

import torch
from torch import Tensor

from fedgen import registry
from fedgen.aggregation.admission import Limits, Quorum, quorum
from fedgen.aggregation.delta_sum import with_delta
from fedgen.aggregation.function import FunctionRule
from fedgen.basics.lazy import lazy_property
from fedgen.basics.used_settings import forget_used
from fedgen.compression.base import Compressor
from fedgen.compression.channel import Channel
from fedgen.contracts import Attack, Broadcast, Context, Method, Rule, RunInfo
from fedgen.contracts.attack import LocalTraining
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.old_parts import with_learner
from fedgen.contracts.table import TableInfo, TableSchema
from fedgen.contracts.token_format import TokenFormat
from fedgen.custom.origin import has_custom_hook
from fedgen.custom.seeding import seed_hooks, seeded
from fedgen.data.embeddings import EncodedInputReader
from fedgen.data.hub import is_planning
from fedgen.data.texts import Embedded
from fedgen.data.token_format import infer_token_format
from fedgen.evaluation.measure import BLOCK
from fedgen.federation.blocks import ClientCost
from fedgen.federation.custom_parts import custom_parts
from fedgen.federation.custom_training import with_functions
from fedgen.federation.function_setup import function_setup
from fedgen.federation.gpu_trial import building_device, probe_for_gpu
from fedgen.federation.learning import build_model, engine_of, is_pretrained, learner_of, with_augmenter
from fedgen.federation.output_trial import with_output_kind
from fedgen.federation.participants import Participants
from fedgen.federation.probing import ProbeResult
from fedgen.federation.resolve import release_of, resolve_auto, with_aggregated, with_dp_sgd, with_noise
from fedgen.files.folders import data_folder
from fedgen.machine.device import HOST, lacks_bfloat16
from fedgen.machine.gpu_notes import add_gpu_note
from fedgen.old_names import with_old_members
from fedgen.parameters import Layout, Tensors
from fedgen.privacy.noise import PerSample
from fedgen.privacy.release import MechanismContext
from fedgen.rows import columns_of
from fedgen.scheduling.selection import Selection
from fedgen.settings.choice import Choice
from fedgen.settings.conflicts import check_combinations, reporting_conflicts
from fedgen.settings.experiment import Experiment
from fedgen.settings.in_words import OWN_F
from fedgen.streams import Streams
from fedgen.topology.network import GossipNetwork, network_of
from fedgen.training.learner import Learner
from fedgen.training.watched import watch_learner


@with_old_members
class Components:
    """The model, method, rule and other components that every participant builds identically.

    Args:
        experiment: The experiment, which may still have settings of "auto".
        example_data: Samples of the same form as the participants', with which the model is probed.
        counts: int64[N], the number of samples of each client.
        class_counts: int64[N, classes], the samples per client and class, if they are known.
        probe: The result of probing the model, if another process has done that.
        on_host: Whether to stay on the CPU, whatever `training.device` says.

    Attributes:
        experiment: The experiment, with every "auto" resolved that affects the result.
        learner: The model, the trainer and the server optimiser.
        participants: Samples the cohort of each round, and knows the Byzantine clients.
        run_info: The `RunInfo` that components receive.
        method, rule, privacy_mechanism, attack, compressor, selection: The components, inside their wrappers.
        attackers_method: The method with the attack's `local_training`, or else `method` itself.
        inner_rule: The rule without its wrappers.
        function_setup: What a rule or an attack that is a function needs from the run.
        declared: The class of the innermost method, which declares the traits.
        custom: {setting: name} of the custom components that run in a round.
        alternates: Whether the model trains in alternating updates, as a GAN does.
        has_answers: Whether the samples are prompts with answers.
        classifies_images: Whether the samples are images with class labels.
    """

    def __init__(
        self,
        experiment: Experiment,
        example_data: Dataset,
        counts: Tensor,
        class_counts: Tensor | None,
        probe: ProbeResult | None = None,
        on_host: bool = False,
    ) -> None:
        if is_pretrained(experiment.model) and not is_planning():  # before its weights are downloaded
            check_combinations(experiment)
        self.classifies_images = example_data.has_images and example_data.kind == "classes"
        self.has_answers = example_data.has_answers
        self.custom = custom_parts(experiment)
        forget_used()  # of an earlier run in this process
        with reporting_conflicts(experiment, self):
            self._build(experiment, example_data, counts, class_counts, probe, on_host)
        check_combinations(experiment, self)

    def _build(
        self,
        experiment: Experiment,
        example_data: Dataset,
        counts: Tensor,
        class_counts: Tensor | None,
        probe: ProbeResult | None,
        on_host: bool,
    ) -> None:
        self.streams = Streams(experiment.experiment.seed)
        # 1. The model, and how it is trained.
        self.declared = registry.declared_class("method", experiment.training.effective_method.name)
        probe = probe or probe_for_gpu(experiment, example_data, self.streams)
        model = build_model(experiment, example_data, self.streams, probe, building_device(experiment, on_host))
        if self.declared.traits.one_shot:  # it is not trained, and so not measured
            model = model.but(metrics={})
        self.alternates = model.alternates
        if self.alternates != self.declared.traits.alternating:  # nothing further can be built
            check_combinations(experiment, self)
        self.probe = probe or ProbeResult.of(model, *engine_of(experiment, model, example_data))
        self.engine, self.engine_reason = self.probe.engine, self.probe.engine_reason
        samples = float(counts.double().mean())
        learner = with_augmenter(experiment, example_data, learner_of(experiment, model, self.engine, on_host))
        learner = with_dp_sgd(experiment, learner, samples)
        _note_emulated_bfloat16(learner)
        self.learner = watch_learner(learner) if self.custom else learner
        self.experiment = resolve_auto(
            with_aggregated(with_output_kind(experiment, model.form), model),
            ClientCost.of(experiment, model, self.engine, example_data, samples, self.probe.operations),
            self.engine,
            self.declared.traits.gradients,
            samples=samples,
            tested=len(example_data.test_y),
            standardised=example_data.is_standardised,
        )
        # 2. Who takes part.
        self.participants = Participants(self.experiment, counts, self.streams)
        # 3. The components.
        privacy = experiment.privacy
        run_info = RunInfo(
            clients=experiment.data.clients,
            input_shape=example_data.input_shape,
            targets=example_data.targets,
            streams=self.streams,
            weights=(counts if _weighs_samples(experiment) else torch.ones_like(counts)).double(),
            rounds=experiment.federation.rounds,
            class_counts=class_counts,
            scaling=example_data.scaling,
            repeatable_noise=experiment.privacy.noise == "repeatable",
            private=experiment.privacy.epsilon is not None,
            cross_silo=experiment.cross_silo,
            min_clients_per_sum=experiment.min_clients_of(experiment.data.clients)
            if experiment.privacy.sums == "secure"
            else 0,
            table=_table_info(experiment, example_data),
            token_format=_token_format(experiment, example_data),
            embedded=isinstance(example_data.intake, Embedded | EncodedInputReader),
            robust=_is_robust(experiment),
            legacy_pooling=experiment.aggregation.legacy_pooling,
            gossip=experiment.federation.mode == "gossip",
            noisy_updates=privacy.release.name != "none" or (privacy.epsilon is not None and not privacy.per_sample),
        )
        self.run_info = with_learner(run_info, self.learner)
        supplied = {"run_info": self.run_info}
        aggregation = experiment.aggregation
        attack = experiment.byzantine.attack
        self.method = _method_of(experiment, self.run_info, self.learner, counts)
        self.experiment = _store_resolved_parameters(self.experiment, self.method, self.declared.traits.resolves)
        self.function_setup = function_setup(experiment, self.declared, self.method, self.learner, counts)
        of_functions = {"function_setup": self.function_setup}
        rule = registry.build("rule", aggregation.rule.name, aggregation.rule.params, **supplied, **of_functions)
        self.inner_rule: Rule = rule
        self.rule: Rule = _wrapped(rule, "rule_wrapper", aggregation.wrappers, supplied)
        self.privacy_mechanism = release_of(experiment, self.run_info, self.method, self.learner, self.participants)
        if isinstance(self.privacy_mechanism, PerSample):  # the method has declared how many steps share the noise
            self.learner = with_noise(self.learner, self.privacy_mechanism.multiplier)
            self.method = _method_of(experiment, with_learner(self.run_info, self.learner), self.learner, counts)
        attackers_run_info = with_learner(replace(run_info, byzantine=self.byzantine), self.learner)
        self.attack: Attack = registry.build(
            "attack", attack.name, attack.params, run_info=attackers_run_info, **of_functions
        )
        self.attackers_method = self.method
        if (own := self.attack.local_training()) is not None:
            attackers = _training_as(own, self.learner)
            self.attackers_method = _method_of(
                experiment, with_learner(replace(run_info), attackers), attackers, counts
            )
        compression = experiment.training.compression
        self.compressor: Compressor = registry.build("compression", compression.name, compression.params, **supplied)
        selection = experiment.federation.selection
        self.selection: Selection = registry.build("selection", selection.name, selection.params, **supplied)
        if self.custom:  # a built-in method calls custom optimisers, losses and the like
            seed_hooks("method", self.method, self.run_info)
            seed_hooks("method", self.attackers_method, self.run_info)
        if self.learner.device != HOST and has_custom_hook(self.method, "initial_state"):
            vars(self.method)["initial_state"] = partial(_state_on, self.learner.device, self.method.initial_state)

    def seeded(self, kind: str, *key: object) -> AbstractContextManager[None]:
        """Return a context that seeds the global generators for custom code that runs outside the hooks."""
        return seeded(kind, self.streams, *key) if self.custom else nullcontext()

    @lazy_property
    def evaluates_clients_together(self) -> bool:
        """Whether one evaluation batch may hold the samples of several clients."""
        is_custom = self.custom.keys() & {"model.loss", "model.metrics"} or has_custom_hook(self.method, "evaluate")
        return self.learner.model.evaluation_batch == 1 and not is_custom

    def channel(self, sent: Layout, local: frozenset[str] = frozenset(), phase: str = "train") -> Channel | None:
        """Return the channel that compresses rows of this layout, or None if they are sent as they are."""
        if not self.experiment.compresses or phase != "train":
            return None
        feedback = self.experiment.federation.mode == "gossip" or self.compressor.error_feedback
        return Channel(self.compressor, sent, self.method.layout, self.streams, feedback, local)

    def sums_rows(self, broadcast: Broadcast) -> bool:
        """Return whether workers add the rows of an exchange as they arise, because nothing reads them singly."""
        linear = broadcast.reduce == "sum" or (broadcast.reduce == "aggregate" and self.rule.linear)
        return linear and not (broadcast.keeps_rows or self.attack.omniscient)

    def context(
        self,
        reference: Tensor,
        layout: Layout,
        clients: Tensor,
        round: int,
        *,
        memory: Tensors | None = None,
        root: Tensor | None = None,
        share: float = 1.0,
    ) -> Context:
        f = self.experiment.aggregation.f
        return Context(
            reference, layout, clients, f, memory or {}, round, self.streams, root, share, self.run_info.robust
        )

    @property
    def tolerated(self) -> tuple[str, int]:
        """The setting and the number of Byzantine updates that the rule tolerates. A function may have its own."""
        own = self.inner_rule.function.own_f if isinstance(self.inner_rule, FunctionRule) else None
        return ("aggregation.f", self.experiment.aggregation.f) if own is None else (OWN_F, own)

    def quorum(self, rows: int, rejected: int = 0) -> Quorum:
        return quorum(self.rule, self.experiment.aggregation.f, rows, rejected)

    def mechanism_context(
        self, clients: Tensor, weights: Tensor, layout: Layout, round: int, everyone: bool = True, reduce: str = ""
    ) -> MechanismContext:
        return MechanismContext(
            clients=clients,
            weights=weights,
            layout=layout,
            round=round,
            cohort=self.experiment.data.clients if everyone else self.experiment.cohort_size,
            rounds=self.run_info.rounds,
            streams=self.streams,
            summed=reduce == "sum",
            derives=reduce == "derive",
        )

    @property
    def planned_steps(self) -> int:
        """The number of DP-SGD steps that a client takes per round."""
        return round(self.method.step_multiplier * self.learner.trainer.noisy_steps)

    @property
    def noisy_steps(self) -> int:
        """The DP-SGD steps that each client of this process has taken so far, one block after another."""
        steps = self.learner.trainer.noisy
        return 0 if steps is None else sum(steps.step_counts)

    @lazy_property
    def network(self) -> GossipNetwork:
        """Communication graph of gossip; used by the coordinator only."""
        return network_of(self.experiment)

    @property
    def byzantine(self) -> Tensor:
        return self.participants.byzantine

    def cohort(self, round: int, everyone: bool, row_bytes: int = 0) -> list[Tensor]:
        return self.participants.cohort(round, everyone, row_bytes)

    def byzantine_among(self, clients: Tensor, round: int) -> Tensor:
        return self.participants.byzantine_among(clients, round)

    @property
    def common_state(self) -> frozenset[str]:
        return self.method.common

    @property
    def evaluator_client_state(self) -> frozenset[str]:
        evaluator = self.method.state_evaluator()
        return frozenset() if evaluator is None else evaluator.client_state

    @property
    def merges_batched(self) -> bool:
        """Whether the rule merges the inboxes of many peers at once."""
        return self.rule.batched() is not None

    def sent_layout(self, reply_layout: Layout) -> Layout:
        """Return the layout of a gossip message: `reply_layout`, followed by the last local update for some rules."""
        return with_delta(reply_layout) if self.rule.sends_change else reply_layout

    def evaluation_blocks(self, samples: int) -> list[slice]:
        """Cut a held-out set into the slices that are evaluated at a time, independently of the workers."""
        return columns_of(samples, self.learner.model.whole_batches(BLOCK))

    def for_evaluation(self, state: Tensors) -> Tensors:
        """Return the state whose "model" is the one to evaluate and save, which may be a moving average."""
        mean = state.get(self.declared.traits.running_mean)
        if mean is None:
            return state
        return {**state, "model": torch.cat([mean, state["model"][..., mean.shape[-1] :]], -1)}

    def to_state_dict(self, row: Tensor) -> Tensors:
        """Convert row[d] to a state dict; without a module, return all tensors, or the row if its size differs."""
        model = self.learner.model
        layout = self.method.layout
        if layout == model.layout:
            return model.state_dict(row)
        if layout.size != len(row):
            return {"model": row}
        tensors = layout.view(row)
        return {name: value for name, value in tensors.items() if name in model.layout.shapes} or tensors

    @property
    def slice_width(self) -> int:
        width = self.experiment.aggregation.slice
        assert isinstance(width, int)
        return width

    @property
    def evaluate_every(self) -> int:
        every = self.experiment.federation.evaluate_every
        assert isinstance(every, int)
        return every

    def limits(self, changes: bool = True) -> Limits:
        """Return the limits of admission. The norm is limited only if the rows are model updates."""
        aggregation = self.experiment.aggregation
        return Limits(aggregation.norm_limit if changes else inf, aggregation.statistics_limit)

    def attacks_inboxes(self, phase: str) -> bool:
        """Whether Byzantine peers send each neighbour another model; flooded messages are attacked only once."""
        return self.experiment.byzantine.per_neighbour and phase == "train" and self.experiment.merges_models


def _note_emulated_bfloat16(learner: Learner) -> None:
    uses_bfloat16 = learner.trainer.precision == "bf16" or learner.model.frozen_dtype == torch.bfloat16
    if uses_bfloat16 and lacks_bfloat16(learner.device):
        add_gpu_note("this GPU has no native bfloat16, so it saves memory here, but is likely slower than float32")


def _table_info(experiment: Experiment, dataset: Dataset) -> TableInfo | None:
    schema = dataset.schema
    if schema is None:
        return None

    def suggested() -> TableSchema:
        x = dataset.x if dataset.scaling is None else dataset.scaling.restored(dataset.x)
        return registry.tables().suggest_schema(schema, x.numpy())

    may_suggest = not schema.declared and not experiment.cross_silo
    return TableInfo(schema, suggested if may_suggest else None, dataset.draft)


def _token_format(experiment: Experiment, dataset: Dataset) -> Callable[[], TokenFormat] | None:
    if dataset.x.is_floating_point() or len(dataset.input_shape) != 1:
        return None
    padding = experiment.data.dataset.params.get("padding")
    return partial(infer_token_format, dataset, padding, data_folder(experiment.runtime.data_dir))


def _method_of(experiment: Experiment, run_info: RunInfo, learner: Learner, counts: Tensor) -> Method:
    chosen, supplied = experiment.training.effective_method, {"run_info": run_info, "learner": learner}
    inner = registry.build("method", chosen.name, chosen.params, **supplied)
    inner = with_functions(experiment, inner, run_info, learner, counts)
    method: Method = _wrapped(inner, "wrapper", experiment.training.wrappers, supplied)
    return method


def _store_resolved_parameters(experiment: Experiment, method: Method, names: tuple[str, ...]) -> Experiment:
    """Return the experiment with the values that the method has chosen for "auto", which a resumed run needs."""
    choice = experiment.training.method
    while hasattr(method, "inner"):
        method = method.inner
    chosen = {name: getattr(method, name) for name in names if choice.params.get(name) == "auto"}
    return experiment.replace(training={"method": {**choice.model_dump(), **chosen}}) if chosen else experiment


def _training_as(own: LocalTraining, learner: Learner) -> Learner:
    trainer = learner.trainer
    if own.lr is not None:
        trainer = replace(trainer, optimizer=trainer.optimizer.scaled(own.lr / trainer.optimizer.lr))
    if own.epochs is not None:
        trainer = replace(trainer, epochs=own.epochs, steps=None)
    return replace(learner, trainer=trainer)


def _weighs_samples(experiment: Experiment) -> bool:
    """Return whether clients are weighted by their sample counts. Only the rule "mean" uses such weights."""
    aggregation = experiment.aggregation
    linear = registry.declared_class("rule", aggregation.rule.name).linear
    kept = all(registry.declared_class("rule_wrapper", wrapper.name).keeps_weights for wrapper in aggregation.wrappers)
    return experiment.weighs_samples and linear and kept


def _is_robust(experiment: Experiment) -> bool:
    """Return whether the rule has to protect everything that clients send. Wrappers of gossip merges defend nothing."""
    aggregation = experiment.aggregation
    merges = all(
        registry.declared_class("rule_wrapper", wrapper.name).merges_statistics for wrapper in aggregation.wrappers
    )
    return aggregation.scope == "all" and not (registry.declared_class("rule", aggregation.rule.name).linear and merges)


def _wrapped(part: Any, kind: str, wrappers: tuple[Choice, ...], supplied: Mapping[str, object]) -> Any:
    """Build the wrappers around a component, the first one innermost."""
    for wrapper in wrappers:
        part = registry.build(kind, wrapper.name, wrapper.params, **supplied, inner=part)
    return part


def _state_on(device: torch.device, initial_state: Callable[[int], Tensors], replica: int) -> Tensors:
    """Put the floating-point tensors of a custom method's first state on the device, as Ray's workers do."""
    state = initial_state(replica)
    return {name: value.to(device) if value.is_floating_point() else value for name, value in state.items()}
