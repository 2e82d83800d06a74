"""Applies `data.standardise`, and makes sure that no image is normalised twice."""

from __future__ import annotations

from dataclasses import replace

from fedgen import registry
from fedgen.basics.notes import Topic
from fedgen.contracts.dataset import Dataset
from fedgen.errors import SettingError
from fedgen.settings.experiment import Experiment


def normalises_itself(experiment: Experiment) -> bool:
    """Return whether the model takes pixels from 0 to 1 and applies the normalisation of its pretraining."""
    return registry.is_pretrained(experiment.model.name)


def standardise_data(experiment: Experiment, dataset: Dataset) -> Dataset:
    data = experiment.data
    is_wanted = dataset.differs_in_size if data.standardise == "auto" else data.standardise
    if not is_wanted:
        return dataset.single()
    if data.standardise_images == "pixel":
        return dataset.standardised(per_channel=False)
    if dataset.is_standardised:
        return dataset.single()
    if dataset.has_images and normalises_itself(experiment):
        remark = Topic.NO_EFFECT.warning(
            f"data.standardise has no effect, as the pretrained model {experiment.model.name!r} normalises its images "
            "itself; leave it out"
        )
        return replace(dataset, remarks=(*dataset.remarks, remark)).single()
    return dataset.standardised()


def check_normalised_once(experiment: Experiment, dataset: Dataset) -> None:
    """Raise SettingError if a model that normalises its images would get other pixels than 0 to 1."""
    if normalises_itself(experiment) and not dataset.is_standardised:
        check_pixels(experiment, dataset)


def check_pixels(experiment: Experiment, dataset: Dataset) -> None:
    """Raise SettingError unless the pixels are from 0 to 1, or have the noise of a feature skew."""
    if experiment.data.feature_skew.name not in ("none", "rotation"):
        return
    start = f"model.name {experiment.model.name!r} normalises its images itself, and those of {dataset.name!r} have"
    if dataset.looks_normalised:
        raise SettingError(
            f"{start} negative pixels, so they are normalised already; remove that step, such as transforms.Normalize, "
            "and give pixels from 0 to 1"
        )
    if dataset.looks_unscaled:
        raise SettingError(f"{start} pixels far above 1; divide them by 255, or store them as uint8")
