"""The comparison of class covariances in GGEUR's report."""

from statistics import fmean
from unittest.mock import patch

import pytest
import torch

from fedgen.geometry import augmentation_effects
from fedgen.geometry.sampler import AugmentedSet
from fedgen.geometry.shapes import shape_of, similarity
from fedgen.geometry.statistics import statistics_of


def client(labels, seed):
    y = torch.tensor(labels).repeat(8)
    return AugmentedSet(torch.randn(len(y), 6, generator=torch.Generator().manual_seed(seed)), y, real=len(y))


def test_the_similarities_equal_those_of_single_pairs():
    first, second = client([0, 1, 2], seed=0), client([1, 2, 3], seed=1)

    def shape(samples, label):
        return shape_of(statistics_of(samples.x, samples.y, 4).scatter(label), 8)

    pairs = {(a, b): similarity(shape(first, a), shape(second, b), 5) / 5 for a in (0, 1, 2) for b in (1, 2, 3)}
    same = fmean(value for (a, b), value in pairs.items() if a == b)
    effects = augmentation_effects.changes_of([(first, None), (second, None)], 4)
    assert effects.same == pytest.approx(same)
    assert effects.different == pytest.approx(fmean(value for (a, b), value in pairs.items() if a != b))
    assert effects.similarity.flatten().tolist() == pytest.approx([1, same, same, 1])


def test_a_thousand_classes_take_as_many_decompositions_as_a_hundred():
    clients = [(client(range(1000), seed), None) for seed in range(2)]
    with patch.object(augmentation_effects, "shape_of", wraps=shape_of) as decompose:
        assert 0 < augmentation_effects.changes_of(clients, 1000).same < 1
    assert len(decompose.call_args_list) == 2 * 100
