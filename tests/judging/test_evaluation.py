"""Judging of synthetic samples: every number against a slow reference, known answers, degenerate sets."""

import sys
from collections.abc import Callable
from math import isnan, nan

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.linalg import sqrtm
from sklearn.linear_model import LogisticRegression as SklearnRegression
from sklearn.neighbors import KNeighborsClassifier
from torch import Tensor

import fedgen
from fedgen.errors import SettingError
from fedgen.judging import classifiers as nearest_module
from fedgen.judging.classifiers import (
    KnnClassifier,
    LogisticRegression,
    NetworkClassifier,
    Scores,
    UniformScaling,
    nearest,
)
from fedgen.judging.distances import (
    Balls,
    FeatureGaussian,
    frechet_distance,
    kernel_distance,
    label_law,
    overlap,
    total_variation,
    within,
)
from fedgen.judging.judge import CLASSIFIERS, RealReference, SampleEvaluator, subsample
from fedgen.machine.cores import cores_used_by

SHORT = NetworkClassifier(steps=20, hidden=8)
QUICK_LEARNER = NetworkClassifier(steps=60, batch_size=32, hidden=32, lr=0.01)
QUICK = SampleEvaluator(network=SHORT)

seeds = st.integers(0, 2**32)
counts = st.integers(1, 12)


def normal(seed: int, *shape: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def labels(seed: int, samples: int, classes: int) -> Tensor:
    return torch.randint(classes, (samples,), generator=torch.Generator().manual_seed(seed))


def clusters(seed: int, samples: int, shape: tuple[int, ...] = (6,)) -> tuple[Tensor, Tensor]:
    """x float32[samples, *shape] around one far-off centre a class, and y, three classes in turn."""
    y = torch.arange(samples) % 3
    centres = 3 * normal(99, 3, *shape)
    return (centres[y] + 0.5 * normal(seed, samples, *shape)).float(), y


@pytest.fixture
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nearest_module, "CELLS", 20)


# Classifiers


def test_scores_of_classes_that_the_test_set_lacks_are_nan_and_never_the_worst() -> None:
    scores = Scores.of(torch.tensor([0, 1, 1, 3]), torch.tensor([0, 0, 1, 3]), classes=5)
    assert scores.accuracy == 0.75
    assert scores.per_class[[0, 1, 3]].tolist() == [0.5, 1, 1]
    assert scores.per_class[[2, 4]].isnan().all()
    assert scores.worst_class == 0.5


@pytest.mark.ci
@pytest.mark.parametrize("name", CLASSIFIERS)
def test_without_training_or_test_samples_every_score_is_nan(name: str) -> None:
    x, y = clusters(0, 9)
    for scores in (
        CLASSIFIERS[name].accuracy(x[:0], y[:0], x, y, 3),
        CLASSIFIERS[name].accuracy(x, y, x[:0], y[:0], 3),
    ):
        assert isnan(scores.accuracy)
        assert isnan(scores.worst_class)
        assert scores.per_class.isnan().tolist() == [True] * 3


@pytest.mark.ci
@settings(max_examples=100)
@given(seeds, counts, st.integers(1, 30), st.integers(1, 4), st.integers(1, 4), st.booleans())
def test_nearest_neighbours_match_a_full_sort(seed: int, s: int, n: int, d: int, k: int, whole: bool) -> None:
    x, among = normal(seed, s, d).float(), normal(seed + 1, n, d).float()
    if whole:  # with ties
        x, among = x.round(), among.round()
    k = min(k, n)
    distances = (x.double()[:, None] - among.double()).square().sum(-1)
    if whole and n > k + nearest_module.SPARE:
        found = nearest(x, among, k)
        assert torch.equal(distances.gather(1, found), distances.sort(1).values[:, :k])
    else:
        assert torch.equal(nearest(x, among, k), distances.sort(dim=1, stable=True).indices[:, :k])


@pytest.mark.usefixtures("small_blocks")
def test_nearest_neighbours_are_exact_in_blocks_far_from_the_origin() -> None:
    x, among = (1000 + normal(1, 23, 3)).float(), (1000 + normal(2, 9, 3)).float()
    distances = (x.double()[:, None] - among.double()).square().sum(-1)
    assert torch.equal(nearest(x, among, 4), distances.argsort(1)[:, :4])


@pytest.mark.ci
@settings(max_examples=40)
@given(seeds, st.integers(1, 40), counts, st.integers(1, 5), st.integers(1, 6))
def test_neighbours_vote_as_in_scikit_learn(seed: int, n: int, t: int, classes: int, k: int) -> None:
    x, test, y = normal(seed, n, 3), normal(seed + 1, t, 3), labels(seed, n, classes)
    theirs = KNeighborsClassifier(min(k, n), algorithm="brute").fit(x.float().numpy(), y.numpy())
    ours = KnnClassifier(k=k).predict(x.float(), y, test.float(), classes, 0)
    assert ours.tolist() == theirs.predict(test.float().numpy()).tolist()


@pytest.mark.ci
@pytest.mark.filterwarnings("ignore:'C' was deprecated:FutureWarning")  # scikit-learn 1.10
@settings(max_examples=15)
@given(seeds, st.integers(3, 40), st.integers(1, 5), st.integers(3, 5), st.sampled_from([1e-2, 1e-1]))
def test_the_regression_solves_the_problem_of_scikit_learn(
    seed: int, n: int, d: int, classes: int, penalty: float
) -> None:
    """Of three classes or more: of two, its penalty is another."""
    x = normal(seed, n, d)
    y = torch.cat([torch.arange(3), labels(seed, n - 3, classes)]).unique(return_inverse=True)[1]
    held = len(y.unique())
    exact = LogisticRegression(penalty=penalty, iterations=2000, tolerance=1e-15)
    weight, bias = exact.fitted(x, y, held)
    theirs = SklearnRegression(C=1 / (penalty * n), tol=1e-9, max_iter=5000).fit(x.numpy(), y.numpy())
    chances = (x @ weight.mT + bias).softmax(1)
    assert np.allclose(chances, theirs.predict_proba(x.numpy()), atol=1e-3)


def test_the_regression_separates_clusters_whatever_their_place_and_units() -> None:
    (x, y), (test, wanted) = clusters(1, 60), clusters(2, 30)
    for factor, offset in ((1, 0), (1e-4, 0), (1e4, 1e5)):
        scores = LogisticRegression().accuracy(x * factor + offset, y, test * factor + offset, wanted, 3)
        assert scores.accuracy == 1


@pytest.mark.ci
@pytest.mark.parametrize("shape", [(6,), (1, 5, 5), (1, 8, 8), (2, 11, 9), (3, 33, 40)])
def test_the_network_learns_samples_of_any_shape(shape: tuple[int, ...]) -> None:
    (x, y), (test, wanted) = clusters(1, 60, shape), clusters(2, 30, shape)
    assert QUICK_LEARNER.accuracy(x, y, test, wanted, 3, seed=5).accuracy > 0.9
    assert QUICK_LEARNER.fitted(x, y, 3, 5).features(test).shape == (30, 32)


@pytest.mark.ci
def test_the_network_takes_its_numbers_from_the_seed_and_leaves_torchs_generator() -> None:
    x, y = clusters(1, 30, (1, 8, 8))
    before = torch.get_rng_state()
    with torch.no_grad():
        first, again, other = (SHORT.fitted(x, y, 3, seed).outputs(x) for seed in (4, 4, 5))
    assert torch.equal(first, again)
    assert not torch.equal(first, other)
    assert torch.equal(torch.get_rng_state(), before)


def test_an_epoch_has_every_sample_once() -> None:
    order = NetworkClassifier(steps=6, batch_size=5)._batches(10, 3)
    assert order.shape == (6, 5)
    assert [sorted(epoch) for epoch in order.view(3, 10).tolist()] == [list(range(10))] * 3


def test_scaling_has_the_mean_zero_and_the_size_one() -> None:
    x = (1000 + 7 * normal(3, 50, 4)).float()
    scaled = UniformScaling.of(x)(x).double()
    assert torch.allclose(scaled.mean(0), torch.zeros(4, dtype=torch.float64), atol=1e-4)
    assert scaled.square().mean().sqrt().item() == pytest.approx(1, abs=1e-5)
    assert torch.equal(UniformScaling.of(torch.ones(3, 2))(torch.ones(3, 2)), torch.zeros(3, 2))


# Features


@pytest.mark.ci
@settings(max_examples=100)
@given(seeds, st.integers(2, 12), st.integers(2, 12), st.integers(1, 9))
def test_frechet_distance_is_that_by_singular_values(seed: int, n: int, m: int, d: int) -> None:
    """The trace of the root is the sum of the singular values of X Y^T, which needs no full rank."""
    x, y = normal(seed, n, d), 1 + 2 * normal(seed + 1, m, d)
    left, right = ((each - each.mean(0)) / (len(each) - 1) ** 0.5 for each in (x, y))
    overlapping = torch.linalg.svdvals(left @ right.mT).sum()
    expected = (x.mean(0) - y.mean(0)).square().sum() + left.square().sum() + right.square().sum() - 2 * overlapping
    assert frechet_distance(FeatureGaussian.of(x), FeatureGaussian.of(y)) == pytest.approx(float(expected), abs=1e-6)


def test_frechet_distance_is_the_formula_with_a_matrix_root() -> None:
    x, y = normal(1, 50, 5), 1 + 2 * normal(2, 40, 5)
    s1, s2 = (np.cov(each.numpy(), rowvar=False) for each in (x, y))
    expected = float((x.mean(0) - y.mean(0)).square().sum()) + np.trace(s1 + s2 - 2 * sqrtm(s1 @ s2).real)
    assert frechet_distance(FeatureGaussian.of(x), FeatureGaussian.of(y)) == pytest.approx(expected)


def test_frechet_distance_of_known_gaussians() -> None:
    one = FeatureGaussian(torch.zeros(2).double(), torch.diag(torch.tensor([1.0, 4.0])).double())
    other = FeatureGaussian(torch.tensor([3.0, 0.0]).double(), torch.diag(torch.tensor([9.0, 4.0])).double())
    assert frechet_distance(one, other) == pytest.approx(9 + (3 - 1) ** 2)
    assert frechet_distance(one, one) == pytest.approx(0, abs=1e-12)


def kernel_mean(x: Tensor, y: Tensor, same: bool) -> float:
    values = [
        (float(a @ b) / x.shape[1] + 1) ** 3 for i, a in enumerate(x) for j, b in enumerate(y) if not (same and i == j)
    ]
    return sum(values) / len(values)


@pytest.mark.ci
@pytest.mark.usefixtures("small_blocks")
@settings(max_examples=100)
@given(seeds, st.integers(2, 9), st.integers(2, 9), st.integers(1, 4))
def test_kernel_distance_is_the_sum_over_pairs(seed: int, n: int, m: int, d: int) -> None:
    x, y = normal(seed, n, d), 1 + normal(seed + 1, m, d)
    expected = kernel_mean(x, x, True) + kernel_mean(y, y, True) - 2 * kernel_mean(x, y, False)
    assert kernel_distance(within(x), x, y) == pytest.approx(expected)


def naive_overlap(real: Tensor, fake: Tensor, k: int) -> dict[str, float]:
    def radii(points: Tensor) -> list[float]:
        own = [[float((a - b).norm()) for j, b in enumerate(points) if j != i] for i, a in enumerate(points)]
        return [sorted(each)[min(k, len(each)) - 1] if each else 0.0 for each in own]

    real_radii, fake_radii = radii(real), radii(fake)
    far = [[float((a - b).norm()) for b in fake] for a in real]
    held = [[d <= radius for d in row] for row, radius in zip(far, real_radii, strict=True)]
    recalled = [any(d <= radius for d, radius in zip(row, fake_radii, strict=True)) for row in far]
    return {
        "precision": sum(any(column) for column in zip(*held, strict=True)) / len(fake),
        "recall": sum(recalled) / len(real),
        "density": sum(map(sum, held)) / len(fake) / max(1, min(k, len(real) - 1)),
        "coverage": sum(map(any, held)) / len(real),
    }


@pytest.mark.ci
@pytest.mark.usefixtures("small_blocks")
@settings(max_examples=100)
@given(seeds, st.integers(1, 12), st.integers(1, 12), st.integers(1, 3), st.integers(1, 5), st.booleans())
def test_overlap_matches_a_naive_implementation(seed: int, n: int, m: int, d: int, k: int, whole: bool) -> None:
    real, fake = normal(seed, n, d), 0.5 + normal(seed + 1, m, d)
    if whole:  # with copies and samples on spheres
        real, fake = real.round(), fake.round()
    expected = naive_overlap(real, fake, k)
    assert overlap(Balls.around(real, k), Balls.around(fake, k)) == pytest.approx(expected)


def test_overlap_far_from_zero_is_that_near_zero() -> None:
    real, fake = normal(1, 40, 3), 0.5 + normal(2, 40, 3)
    near, far = (overlap(Balls.around(real + by, 5), Balls.around(fake + by, 5)) for by in (0, 4096))
    assert near == far


def features_of(x: Tensor, y: Tensor) -> dict[str, float]:
    distance = frechet_distance(FeatureGaussian.of(x), FeatureGaussian.of(y))
    return {
        "frechet": distance,
        "kid": kernel_distance(within(x), x, y),
        **overlap(*(Balls.around(each, 5) for each in (x, y))),
    }


@pytest.mark.ci
def test_equal_distributions_are_near_and_identical_sets_equal() -> None:
    x, y = normal(1, 2000, 4), normal(2, 2000, 4)
    found = features_of(x, y)
    assert found["frechet"] < 0.02
    assert abs(found["kid"]) < 0.02
    assert min(found["precision"], found["recall"], found["coverage"]) > 0.95
    assert found["density"] == pytest.approx(1, abs=0.05)
    same = features_of(x, x)
    assert same["frechet"] == pytest.approx(0, abs=1e-9)
    assert (same["precision"], same["recall"], same["coverage"]) == (1, 1, 1)


def test_disjoint_sets_do_not_overlap() -> None:
    found = features_of(normal(1, 100, 4), 100 + normal(2, 100, 4))
    assert found["frechet"] == pytest.approx(4 * 100**2, rel=0.02)
    assert found["kid"] > 1e6
    assert (found["precision"], found["recall"], found["density"], found["coverage"]) == (0, 0, 0, 0)


def test_a_lost_mode_lowers_recall_and_coverage_alone() -> None:
    def modes(seed: int) -> Tensor:
        return normal(seed, 400, 2) + 50 * (torch.arange(400) % 2)[:, None]

    real, fake = modes(1), modes(2)
    whole, lost = features_of(real, fake), features_of(real, fake[::2])
    assert min(whole["recall"], whole["coverage"]) > 0.9
    assert lost["precision"] > 0.9
    assert lost["recall"] == pytest.approx(0.5, abs=0.05)
    assert lost["coverage"] == pytest.approx(0.5, abs=0.06)


def test_total_variation_of_label_distributions() -> None:
    first, second = label_law(torch.tensor([0, 0, 1, 1]), 4), label_law(torch.tensor([0, 0, 0, 2]), 4)
    assert first.tolist() == [0.5, 0.5, 0, 0]
    assert total_variation(first, second) == 0.5
    assert label_law(torch.tensor([], dtype=torch.int64), 2).isnan().all()


def test_subsampling_a_large_set_is_repeatable() -> None:
    x = torch.arange(50)
    part = subsample(x, 20)
    assert len(set(part.tolist())) == 20
    assert part.tolist() != list(range(20))
    assert torch.equal(part, subsample(x, 20))
    assert subsample(x, 50) is x


# The judge

NAMES = {
    *(f"tstr_{name}{part}_accuracy" for name in ("knn", "logistic") for part in ("", "_worst_class")),
    "finite",
    *("frechet", "kid", "precision", "recall", "density", "coverage", "label_agreement", "label_distance"),
}


@pytest.mark.release
@pytest.mark.parametrize("shape", [(6,), (1, 8, 8)])
def test_samples_of_the_real_distribution_score_well(shape: tuple[int, ...]) -> None:
    judge = SampleEvaluator(network=QUICK_LEARNER, classifiers=("knn", "logistic", "cnn"))
    found = judge.judge(*clusters(1, 90, shape), *clusters(2, 30, shape), *clusters(3, 90, shape), 3)
    metrics = found.metrics
    assert metrics.keys() == NAMES | {"tstr_cnn_accuracy", "tstr_cnn_worst_class_accuracy"}
    assert (
        min(metrics["tstr_knn_accuracy"], metrics["tstr_logistic_worst_class_accuracy"], metrics["tstr_cnn_accuracy"])
        > 0.95
    )
    assert metrics["label_agreement"] > 0.95
    assert metrics["label_distance"] < 0.05
    assert min(metrics["recall"], metrics["coverage"], metrics["precision"]) > 0.7
    assert metrics["finite"] == 1
    assert found.per_class.keys() == {"tstr_knn", "tstr_logistic", "tstr_cnn"}
    assert found.per_class["tstr_knn"].shape == (3,)


def test_a_lost_class_is_detected_by_the_evaluator() -> None:
    fake_x, fake_y = clusters(3, 90)
    fake_x[fake_y == 2] = fake_x[fake_y == 1]
    judge = SampleEvaluator(network=QUICK_LEARNER)
    found = judge.judge(*clusters(1, 90), *clusters(2, 30), fake_x, fake_y, 3)
    assert found.metrics["tstr_knn_worst_class_accuracy"] < 0.5
    assert found.per_class["tstr_knn"][0] == 1
    assert found.metrics["label_distance"] == pytest.approx(1 / 3, abs=0.05)
    assert found.metrics["label_agreement"] == pytest.approx(2 / 3, abs=0.05)
    assert max(found.metrics["recall"], found.metrics["coverage"]) < 0.75


def test_evaluating_again_gives_the_same_bits(fingerprint: Callable[[object], str]) -> None:
    real, test, fake = clusters(1, 60), clusters(2, 30), clusters(3, 40)
    before = torch.get_rng_state()
    reference = QUICK.reference(*real, 3)
    first, again = QUICK.against(reference, *test, *fake), QUICK.judge(*real, *test, *fake, 3)
    assert fingerprint(first) == fingerprint(again)
    assert torch.equal(torch.get_rng_state(), before)


Pair = tuple[Tensor, Tensor]


def constant(samples: int) -> Pair:
    return torch.ones(samples, 6), torch.arange(samples) % 3


def one_class(samples: int) -> Pair:
    return clusters(4, samples)[0], torch.ones(samples, dtype=torch.int64)


def huge(samples: int) -> Pair:
    x, y = clusters(5, samples)
    return x.sign() * 3e38, y


@pytest.mark.parametrize("fake", [constant(20), constant(1), one_class(20), huge(20), clusters(6, 1), clusters(6, 3)])
@pytest.mark.parametrize("real", [constant(20), one_class(20), clusters(7, 3), clusters(7, 1), clusters(7, 20)])
def test_degenerate_sets_have_defined_results(real: Pair, fake: Pair) -> None:
    metrics = QUICK.judge(*real, *clusters(2, 9), *fake, 3).metrics
    assert metrics.keys() == NAMES
    short = len(fake[0]) < 2 or len(real[0]) < 2
    assert {name for name, value in metrics.items() if isnan(value)} <= ({"kid"} if short else set())


def test_samples_of_a_single_class_are_not_scored_by_their_labels() -> None:
    real, test, fake = ((x, torch.zeros_like(y)) for x, y in (clusters(1, 60), clusters(2, 30), clusters(3, 40)))
    found = QUICK.judge(*real, *test, *fake, 1)
    assert found.metrics.keys() == {"finite", "frechet", "kid", "precision", "recall", "density", "coverage"}
    assert (found.metrics["finite"], found.per_class) == (1, {})


def test_identical_constant_sets_overlap() -> None:
    found = QUICK.judge(*constant(20), *constant(9), *constant(20), 3).metrics
    assert (found["precision"], found["recall"], found["coverage"]) == (1, 1, 1)
    assert found["frechet"] == pytest.approx(0, abs=1e-12)
    assert found["kid"] == pytest.approx(0, abs=1e-9)


def test_samples_that_are_not_finite_are_left_out_and_counted() -> None:
    real, test = clusters(1, 60), clusters(2, 30)
    fake_x, fake_y = clusters(3, 40)
    rest = QUICK.judge(*real, *test, fake_x[10:], fake_y[10:], 3).metrics
    fake_x[:5, 0] = nan
    fake_x[5:10, 1] = torch.inf
    found = QUICK.judge(*real, *test, fake_x, fake_y, 3).metrics
    assert found.pop("finite") == 0.75
    assert found == {name: value for name, value in rest.items() if name != "finite"}


@pytest.mark.parametrize("samples", [0, 4])
def test_without_finite_samples_every_metric_is_nan(samples: int) -> None:
    fake = torch.full((samples, 6), nan), torch.zeros(samples, dtype=torch.int64)
    found = QUICK.judge(*clusters(1, 60), *clusters(2, 30), *fake, 3)
    assert {name for name, value in found.metrics.items() if isnan(value)} >= NAMES - {"finite"}
    assert found.per_class["tstr_knn"].isnan().all()


def test_features_of_many_samples_are_compared_on_a_subset() -> None:
    judge = SampleEvaluator(network=SHORT, compared=25)
    reference = judge.reference(*clusters(1, 60), 3)
    assert reference.balls.points.shape == (25, 8)
    assert reference.balls.k == 5


def test_compared_features_have_the_root_mean_square_one() -> None:
    real, fake = clusters(1, 60), clusters(3, 40)
    reference = QUICK.reference(*real, 3)
    assert float(reference.balls.points.square().mean()) == pytest.approx(1)
    features = reference.classifier.features(fake[0]) / reference.size
    assert reference.metrics(*fake)["frechet"] == frechet_distance(reference.gaussian, FeatureGaussian.of(features))


def test_the_ceiling_is_the_score_of_real_training_samples() -> None:
    scores = QUICK.scores(*clusters(1, 60), *clusters(2, 30), 3)
    assert {name: each.accuracy for name, each in scores.items()} == {"knn": 1, "logistic": 1}


def test_as_many_samples_as_real_ones_by_default() -> None:
    assert SampleEvaluator().wanted(60) == 60
    assert SampleEvaluator(samples=100).wanted(60) == 100


def test_a_classifier_that_is_not_known_is_named() -> None:
    with pytest.raises(SettingError, match=r"classifiers: 'nkn'.*'knn'"):
        SampleEvaluator(classifiers=("nkn",))


@pytest.mark.ci
def test_a_reference_has_the_settings_of_an_evaluator_by_default() -> None:
    x, y = clusters(1, 60)
    assert torch.equal(RealReference.of(x, y, 3).balls.radii, SampleEvaluator().reference(x, y, 3).balls.radii)


@pytest.mark.ci
def test_arrays_are_evaluated_by_one_call() -> None:
    real, test, fake = clusters(1, 30), clusters(2, 12), clusters(3, 30)
    arrays = [(x.numpy(), y.numpy()) for x, y in (fake, real, test)]
    found = fedgen.evaluate_samples(*arrays, classifiers=["knn"])
    assert found == SampleEvaluator(classifiers=("knn",)).judge(*real, *test, *fake, 3).metrics
    assert found["tstr_knn_accuracy"] == 1


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda x, y: (x[:, :2], y), "one shape"),
        (lambda x, y: (x[:5], y), "synthetic must be"),
        (lambda x, y: (x[:0], y[:0]), "synthetic must be"),
        (lambda x, y: (x, y - 1), "integers from 0"),
        (lambda x, y: (x, y / 2), "integers from 0"),
    ],
    ids=["another shape", "labels are missing", "no samples", "a label below 0", "half a label"],
)
def test_samples_that_do_not_fit_are_refused(change: Callable[..., tuple[Tensor, Tensor]], words: str) -> None:
    with pytest.raises(SettingError, match=words):
        fedgen.evaluate_samples(change(*clusters(3, 12)), clusters(1, 12), clusters(2, 12))


@pytest.mark.parametrize("is_large", [False, True])
def test_only_large_sets_are_worth_further_processes(is_large: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    x = torch.rand(60, 5, generator=torch.Generator().manual_seed(int(is_large)))
    y = torch.arange(60) % 2
    monkeypatch.setattr(sys.modules[SampleEvaluator.__module__], "MANY_VALUES", 100 if is_large else 1000)
    evaluator = SampleEvaluator(classifiers=("knn",), network=NetworkClassifier(steps=1))
    long_calls = []

    def spread(work, items, long):
        if long and len(items) > 1:
            long_calls.append(len(items))
        return map(work, items)

    with cores_used_by(spread):
        evaluator.judge(x[:40], y[:40], x[40:], y[40:], x[:40] + 0.1, y[:40], classes=2)
        evaluator.baselines(x[:40], y[:40], x[40:], y[40:], classes=2)
    assert long_calls == ([2, 2] if is_large else [])  # the classifiers beside the distances, and the two baselines
