"""Builds the `Learner` of an experiment: its model, the trainer of the clients, and the optimiser of the server."""

from __future__ import annotations

from dataclasses import replace

from fedgen import registry
from fedgen.basics.lazy_samples import is_random
from fedgen.contracts.dataset import Dataset
from fedgen.engines.native import descent_of
from fedgen.federation.client_optimizer import client_optimizer
from fedgen.federation.custom_training import load_fit
from fedgen.machine.device import HOST, device_of
from fedgen.models.model import Model
from fedgen.models.saved import with_single_module
from fedgen.settings.experiment import Experiment
from fedgen.training.augment import Augmenter
from fedgen.training.learner import Learner
from fedgen.training.optimizers import Adjustment
from fedgen.training.trainer import Trainer


def learner_of(experiment: Experiment, model: Model, engine: str, on_host: bool = False) -> Learner:
    """Build the learner on the experiment's device, or on the host for a process that only coordinates."""
    training = experiment.training
    device = HOST if on_host else device_of(training.device)
    model = model.replace(device=device)
    has_gradients = registry.declared_class("method", training.method.name).gradients
    module_changes_itself = not model.settled
    if device != HOST and not has_gradients and not module_changes_itself:
        model = with_single_module(model)  # keeps one module on the GPU instead of two
    server_choice = experiment.federation.server_optimizer
    rounds = experiment.federation.rounds
    local_optimizer = client_optimizer(experiment, model, engine)
    if engine == "native":
        descent_of(local_optimizer, Adjustment())  # raises for an optimiser that this engine lacks
    trainer = Trainer(
        model=model,
        engine=registry.build("engine", engine, {}),
        optimizer=local_optimizer,
        batch_size=training.batch_size,
        epochs=None if training.steps else training.epochs or 1,
        steps=training.steps,
        keep_optimizer=experiment.keeps_optimizer,
        schedule=registry.build("schedule", training.schedule.name, training.schedule.params, planned_rounds=rounds),
        proximal=training.proximal,
        clip_norm=training.clip_norm,
        precision=training.precision,
        micro_batch_size=training.micro_batch_size,
        fit=load_fit(experiment),
        drop_last=training.drop_last,
    )
    server_optimizer = registry.build(
        "server_optimizer", server_choice.name, server_choice.params, planned_rounds=rounds
    )
    return Learner(model, trainer, server_optimizer, device)


def samples_vary(experiment: Experiment, dataset: Dataset) -> bool:
    """Return whether a training sample differs from step to step, by augmentation or by its data set's transforms."""
    return bool(experiment.data.augment) or is_random(dataset.x)


def with_augmenter(experiment: Experiment, dataset: Dataset, learner: Learner) -> Learner:
    if not samples_vary(experiment, dataset):
        return learner
    augmenter = Augmenter.of(experiment.data.augment, dataset, learner.device)
    return replace(learner, trainer=replace(learner.trainer, augmenter=augmenter))
