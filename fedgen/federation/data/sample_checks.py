"""Refuses samples that cannot give a sound result: unseen test categories, and clients too small for a batch."""

from collections.abc import Sequence

from torch import Tensor

from fedgen.contracts.dataset import Dataset
from fedgen.errors import ClientCountError, SettingError
from fedgen.models.model import Model
from fedgen.settings.experiment import Experiment

MIN_UNSEEN_ROWS, MIN_UNSEEN_SHARE = 10, 0.1
"""The number and fraction of test rows above which an unseen category is no accident of the split."""


def check_test_categories(experiment: Experiment, dataset: Dataset) -> None:
    """Refuse a frequent test category that training lacks: its weights stay random, so metrics depend on the seed."""
    if dataset.schema is None or not experiment.federation.rounds:
        return
    for column in dataset.schema.columns:
        if column.role != "feature" or column.kind != "category":
            continue
        features = slice(column.first, column.first + column.width)
        # The column is one-hot encoded and may be standardised, so a category that never occurs is a constant feature.
        train_x = dataset.x[:, features]
        test_x = dataset.test_x[:, features]
        is_constant = train_x.amin(0) == train_x.amax(0)
        value_if_absent = train_x[0]
        unseen_counts = (test_x > value_if_absent).sum(0) * is_constant
        rows = int(unseen_counts.max())
        if rows >= max(MIN_UNSEEN_ROWS, MIN_UNSEEN_SHARE * len(test_x)):
            category = column.categories[int(unseen_counts.argmax())]
            raise SettingError(
                f"data.dataset: column {column.name!r} is {repr(category) if category else 'empty'} in {rows:,} of "
                f"{len(test_x):,} test rows and in no training row, so that the model's answers to them are arbitrary; "
                f"correct the cells, move some such rows to training, or set ignore = [{column.name!r}]"
            )


def check_batches(experiment: Experiment, model: Model, counts: Sequence[int], root: Tensor | None) -> None:
    """Refuse batches of one sample for a module with batch normalisation.

    `counts` has the number of samples of each client, and lastly of `root`, if the server trains on such samples.
    """
    if experiment.training.drop_last:
        _check_full_batches(experiment, counts)
    smallest = model.smallest_batch
    name = type(model.skeleton).__name__
    because = f"{name} cannot be trained on a single sample, as it normalises over its batch"
    if experiment.training.batch_size < smallest:
        raise SettingError(
            f"training.batch_size = {experiment.training.batch_size}: {because}; give at least {smallest}"
        )
    if root is not None and len(root) < smallest:
        raise SettingError(f"aggregation.rule.root_samples = {len(root)}: {because}; give at least {smallest}")
    too_small = [client for client, count in enumerate(counts) if count < smallest]
    if too_small:
        listing = ", ".join(map(str, too_small[:10]))
        simulation_remedy = "lower data.clients, choose another data.partition"
        remedy = "leave them out of names in the file of --sites" if experiment.cross_silo else simulation_remedy
        raise ClientCountError(
            f"model.name {because}, and {len(too_small)} of the clients hold no more: {listing}"
            f"{', ...' if len(too_small) > 10 else ''}; {remedy}, or normalise with GroupNorm"
        )


def _check_full_batches(experiment: Experiment, counts: Sequence[int]) -> None:
    """Refuse `training.drop_last` if it leaves a client, or the server with its root samples, without a batch."""
    size = experiment.training.batch_size
    fewest = min(counts)
    if fewest < size:
        number = counts.index(fewest)
        holder = f"client {number}" if number < experiment.data.clients else "the server"
        raise SettingError(
            f"training.drop_last leaves {holder} without a batch, as it has {fewest} training samples and "
            f"training.batch_size = {size}; lower the batch size to {fewest}, or give it more samples"
        )
