"""The evaluation of synthetic samples repeats no fit, and its shortcuts change no number."""

import pickle
from copy import deepcopy

import pytest
import torch
from torch.nn.functional import max_pool2d

from fedgen.judging import classifiers, judge
from fedgen.judging.cache import ResultCache
from fedgen.judging.classifiers import LogisticRegression, MaxPooling, NetworkClassifier
from fedgen.judging.judge import SampleEvaluator
from fedgen.machine.cores import cores_used_by


def in_copies_of_the_process(work, items, long):
    """Map as forks do: only the pickled results come back."""
    for item in items:
        before = deepcopy(vars(classifiers.FITS))
        result = pickle.dumps(work(item))
        vars(classifiers.FITS).update(before)
        yield pickle.loads(result)


@pytest.mark.parametrize("name", ["logistic", "cnn"])
def test_one_fit_is_scored_on_several_sets(name, monkeypatch):
    classifier = LogisticRegression(iterations=3) if name == "logistic" else NetworkClassifier(steps=2)
    monkeypatch.setitem(judge.CLASSIFIERS, name, classifier)
    monkeypatch.setattr(classifiers.FITS, "_results", {})
    fits, fitted = [], type(classifier).fitted
    monkeypatch.setattr(type(classifier), "fitted", lambda *arguments: fits.append(1) or fitted(*arguments))
    (x, other, test), y = torch.rand(3, 20, 1, 8, 8), torch.arange(20) % 2
    evaluator = SampleEvaluator(classifiers=(name,))
    with cores_used_by(in_copies_of_the_process):
        first = evaluator.tstr(x, y, test, y, 2).metrics
        evaluator.tstr(x, y, other, y, 2)
        assert evaluator.tstr(x, y, test, y, 2).metrics == first
        assert len(fits) == 1
        evaluator.tstr(other, y, test, y, 2)
        evaluator.tstr(x, 1 - y, test, y, 2)
        assert len(fits) == 3


def test_the_cache_forgets_the_result_that_was_used_longest_ago():
    cache, computed = ResultCache(2), []
    for settings in "abacab":
        cache.get(settings, [torch.ones(2)], lambda settings=settings: computed.append(settings))
    assert computed == ["a", "b", "c", "b"]


@pytest.mark.parametrize("shape", [(3, 4, 8, 8), (2, 16, 7, 9), (0, 4, 8, 8)])
def test_pooling_has_the_values_and_gradients_of_torch(shape):
    x = torch.randint(3, shape).float().requires_grad_()  # with many ties
    expected, pooled = max_pool2d(x, 2), MaxPooling()(x)
    assert torch.equal(pooled, expected)
    assert torch.equal(MaxPooling()(x.detach()), expected)
    weights = torch.randn(expected.shape)
    assert torch.equal(*(torch.autograd.grad(each, x, weights)[0] for each in (pooled, expected)))
