"""Draws the pool of `data.synthetic` from the generator of a run or an export."""

from math import prod

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.amounts import human_bytes
from fedgen.basics.leaves import extract_leaves
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.generators import StandaloneGenerator
from fedgen.errors import SettingError
from fedgen.federation.data.synthetic import SyntheticPool
from fedgen.generative.sampling import Sampler
from fedgen.lazy_samples import memory_bytes
from fedgen.server.run.notes.earlier_run import opening_other_runs
from fedgen.server.samples.exported import load_generator
from fedgen.server.samples.trained import TrainedGenerator
from fedgen.server.store.own_sources import generator_file
from fedgen.settings.sections import SyntheticSection


def draw_pool(section: SyntheticSection, dataset: Dataset, seed: int) -> SyntheticPool:
    """Draw equally many samples of each class that the generator and the data set both have by name."""
    assert section.generator is not None
    folder = generator_file(section.generator).parent
    try:
        with opening_other_runs():
            generator = load_generator(folder)
            names = _shared_classes(generator, dataset)
            per_class = -(-section.samples // len(names))
            if (size := 4 * section.samples * prod(dataset.input_shape)) > memory_bytes() // 4:
                raise SettingError(f"its samples would take {human_bytes(size)}; lower data.synthetic.samples")
            x = generator.chosen(per_class * len(names), [name for name in names for _ in range(per_class)], seed).x
    except SettingError as error:
        remedy = (
            "; an experiment cannot allow that, so name the run instead of its export"
            if "own_code" in str(error)
            else ""
        )
        raise SettingError(f"data.synthetic.generator = {section.generator!r}: {error}{remedy}") from error
    classes = torch.tensor([dataset.targets.names.index(name) for name in names])
    x = x.float() if dataset.scaling is None else dataset.scaling.scaled(x)
    return SyntheticPool(x, classes, _size_bytes(generator.sampler))


def _shared_classes(generator: TrainedGenerator, dataset: Dataset) -> list[str]:
    """Return the data's classes that the generator has learned. Raises SettingError if its samples do not fit."""
    if dataset.kind != "classes" or not dataset.x.is_floating_point():
        raise SettingError(f"{dataset.name!r} has no images or features with one class each; leave it out")
    if generator.sampler.shape != dataset.input_shape:
        shapes = f"{list(generator.sampler.shape)}, and those of {dataset.name!r} {list(dataset.input_shape)}"
        raise SettingError(f"its samples have the shape {shapes}; train the generator on such samples")
    if generator.schema and dataset.schema and generator.schema.features != dataset.schema.features:
        raise SettingError(f"its columns or categories differ from those of {dataset.name!r}; give both one schema")
    learned = {
        name for name, count in zip(generator.classes, generator.label_distribution.tolist(), strict=True) if count > 0
    }
    names = [name for name in dataset.targets.names if name in learned]
    if not names:
        ours, theirs = (", ".join(map(repr, each[:5])) for each in (dataset.targets.names, generator.classes))
        raise SettingError(f"its classes ({theirs}) have other names than those of {dataset.name!r} ({ours})")
    return names


def _size_bytes(sampler: StandaloneGenerator) -> int:
    """Return the size of the generators, and of the discriminators that filter their samples."""
    parts: object = sampler
    if isinstance(sampler, Sampler):
        parts = sampler.state_dicts(), sampler.sample_filter and sampler.sample_filter.discriminators
    return sum(leaf.nbytes for leaf in extract_leaves(parts, (Tensor, np.ndarray))[1])
