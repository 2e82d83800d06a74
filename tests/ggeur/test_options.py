"""GGEUR's numerical options, from an experiment's settings to its geometry, head and samples, against NumPy."""

import numpy as np
import pytest
import torch
from small_runs import CLASS_COUNTS, CLIENTS, DATA, assert_close, final_state, small_experiment

from fedgen.federation import Federation
from fedgen.geometry.statistics import statistics_of
from fedgen.server.memory_plan.round_memory import Use, WorkerMemory, assumed_broadcast

MINIMUM_COUNT = 3
IS_SENT = CLASS_COUNTS >= MINIMUM_COUNT
UPLOADS = [(client, label, DATA[client][0][DATA[client][1] == label]) for client, label in np.argwhere(IS_SENT)]
X = np.concatenate([x for _, _, x in UPLOADS])
Y = np.concatenate([np.full(len(x), label) for _, label, x in UPLOADS])
COUNTS = np.bincount(Y)
MEANS = np.array([X[label == Y].mean(0) for label in range(3)])
COVARIANCES = np.array([np.cov(X[label == Y].T, bias=True) for label in range(3)])
WITHIN = np.average(COVARIANCES, axis=0, weights=COUNTS)


def ggeur_experiment(**options):
    wrapper = {"name": "ggeur", "minimum_count": MINIMUM_COUNT, **options}
    return small_experiment(training={"wrappers": [wrapper]}, federation={"rounds": 0})


@pytest.fixture
def state_with(run_in):
    return lambda **options: final_state(run_in(ggeur_experiment(**options)))


def covariances_of(state):
    roots = state["ggeur.roots"]
    return (roots.mT @ roots + state["ggeur.remainders"][:, None, None] ** 2 * torch.eye(4)).numpy()


def assert_head(state, weight, bias):
    """The model stores the head without its mean over the classes."""
    assert_close(state["model"], np.append(weight - weight.mean(0), bias - bias.mean()))


def pool(parts):
    """Return the count, mean and covariance of the union of parts (count, mean, covariance): the paper's equation 4."""
    counts, means, covariances = map(np.array, zip(*parts, strict=True))
    between = np.cov(means.T, aweights=counts, bias=True)
    return counts.sum(), np.average(means, 0, counts), np.average(covariances, 0, counts) + between


@pytest.mark.ci
@pytest.mark.parametrize(
    ("options", "covariances", "atol"),
    [
        pytest.param({}, COVARIANCES, 1e-5, id="packed"),
        pytest.param({"mode": "paper", "precision": "float32"}, COVARIANCES @ COVARIANCES, 1e-5, id="paper"),
        pytest.param({"upload": "second_moment", "precision": "float16"}, WITHIN[None], 3e-3, id="second_moment"),
    ],
)
def test_the_geometry_is_that_of_the_classes_that_reach_the_minimum_count(options, covariances, atol, state_with):
    state = state_with(**options)
    assert_close(state["ggeur.counts"], COUNTS)
    assert_close(state["ggeur.means"], MEANS, atol)
    assert_close(covariances_of(state), covariances, atol)


@pytest.mark.ci
@pytest.mark.parametrize(("mode", "power"), [("centred", 1), ("paper", 2)])
def test_clients_and_server_keep_rank_axes_and_level_the_other_eigenvalues(mode, power, state_with):
    def truncate(covariance):
        values, axes = np.linalg.eigh(covariance)
        values[:-2] = values[:-2].mean()
        return axes * values @ axes.T

    for label, found in enumerate(covariances_of(state_with(upload="low_rank", rank=2, mode=mode))):
        parts = [(len(x), x.mean(0), truncate(np.cov(x.T, bias=True))) for _, sent, x in UPLOADS if sent == label]
        assert_close(found, np.linalg.matrix_power(truncate(pool(parts)[2]), power))


@pytest.mark.ci
def test_the_bound_limits_counts_norms_and_variances_by_their_lower_medians(state_with):
    def median(values):
        return np.quantile(values, 0.5, method="lower")

    def typical(measure):
        return median([median([measure(x) for sender, _, x in UPLOADS if sender == k]) for k in range(CLIENTS)])

    bound = 1.1
    typical_norm = typical(lambda x: np.linalg.norm(x.mean(0)))
    typical_variance = typical(lambda x: x.var(0).sum())
    sizes = (CLASS_COUNTS * IS_SENT).sum(1)
    parts = [[], [], []]
    for client, label, x in UPLOADS:
        mean, covariance = x.mean(0), np.cov(x.T, bias=True)
        if np.linalg.norm(mean) > bound * typical_norm:
            mean *= typical_norm / np.linalg.norm(mean)
        if covariance.trace() > bound**2 * typical_variance:
            covariance *= typical_variance / covariance.trace()
        parts[label].append((len(x) * min(1, bound * median(sizes) / sizes[client]), mean, covariance))
    counts, means, covariances = zip(*map(pool, parts), strict=True)
    state = state_with(pooling="bounded", bound=bound)
    assert_close(state["ggeur.counts"], counts)
    assert_close(state["ggeur.means"], means)
    assert_close(covariances_of(state), covariances)


@pytest.mark.ci
@pytest.mark.parametrize("balanced", [False, True])
def test_the_ridge_head_follows_its_penalty_and_sharpness(balanced, state_with):
    sample_weights = 1 / COUNTS[Y] if balanced else np.ones(len(Y))
    joint = np.hstack([X, np.eye(3)[Y]])
    mean = np.average(joint, 0, sample_weights)
    covariance, cross_covariance = np.hsplit(np.cov(joint.T, aweights=sample_weights)[:4], [4])
    weight = np.linalg.solve(covariance + 0.4 * covariance.trace() / 4 * np.eye(4), cross_covariance).T
    state = state_with(penalty=0.4, sharpness=2.5, balanced=balanced)
    assert_head(state, 2.5 * weight, 2.5 * (mean[4:] - weight @ mean[:4]))


@pytest.mark.ci
def test_the_lda_head_follows_its_shrinkage(state_with):
    weight = MEANS @ np.linalg.inv(WITHIN + 0.7 * WITHIN.trace() / 4 * np.eye(4))
    assert_head(state_with(start="lda", shrinkage=0.7), weight, np.log(COUNTS) - (weight * MEANS).sum(1) / 2)


def test_a_private_head_adds_twice_the_spectral_norm_of_the_noise_to_the_scatter():
    options = {"start": "lda", "shrinkage": 0.0, "upload": "second_moment", "epsilon": 2.5, "clip": 1.5}
    method = Federation(ggeur_experiment(**options)).method
    budget_share = 0.7 / np.linalg.norm([0.2, 0.7, 0.7])
    deviation = method.planned(-1)[0].multiplier * 1.5**2 / budget_share
    spectral_norm = 2 * deviation * np.sqrt(4)
    expected = MEANS @ np.linalg.inv(WITHIN + 2 * spectral_norm / len(Y) * np.eye(4))
    assert_close(method.fit_head(statistics_of(X, Y, 3).with_shared()).weight, expected)


@pytest.mark.ci
def test_the_nearest_mean_head_has_the_means_of_the_normalised_samples(state_with):
    units = X / np.linalg.norm(X, axis=1, keepdims=True)
    means = np.array([units[label == Y].mean(0) for label in range(3)])
    assert_head(state_with(start="nearest_mean", normalise=True), means, -(means**2).sum(1) / 2)


def augment(federation, state, client):
    """Return the samples x and y on which a client trains."""
    broadcast = federation.method.broadcast(state, 0)
    block = federation.method.prepare_samples(
        broadcast, federation.block(torch.tensor([client]), broadcast.start, {}, 0)
    )
    return [each.numpy() for each in block.samples.take(block.samples.index[0])]


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["centred", "code", "paper"])
def test_the_target_and_the_prototypes_decide_the_centres_of_new_samples(mode, state_with):
    options = {"mode": mode, "target": [7, 4, 7], "prototypes": 2}
    state = state_with(**options)
    without_spread = state | {"ggeur.roots": 0 * state["ggeur.roots"]}
    client = 2  # It has more than the target of class 0, nothing of class 1, and two samples of class 2.
    x, y = DATA[client]
    fillers = [[], [MEANS[1]] * 4, [MEANS[2]] * 5] if mode == "centred" else [[], [], x[y == 2][[0, 1, 0, 1, 0]]]
    found_x, found_y = augment(Federation(ggeur_experiment(**options)), without_spread, client)
    for label in range(3):
        prototypes = [other.mean(0) for sender, sent, other in UPLOADS if sent == label and sender != client]
        assert_close(found_x[found_y == label], [*x[y == label], *fillers[label], *np.repeat(prototypes, 2, axis=0)])


@pytest.mark.ci
def test_each_client_draws_other_samples_with_the_pooled_covariance(state_with):
    options = {"target": 10_000, "upload": "low_rank", "rank": 2}
    state = state_with(**options)
    federation = Federation(ggeur_experiment(**options))
    x, y = augment(federation, state, 0)
    for label, covariance in enumerate(covariances_of(state)):
        whitened = np.linalg.solve(np.linalg.cholesky(covariance), (x[y == label] - MEANS[label]).T)
        assert_close(whitened @ whitened.T / 10_000, np.eye(4), atol=0.06)
    other_x, other_y = augment(federation, state, 5)
    assert not np.allclose(x[y == 2], other_x[other_y == 2]), "neither client has real samples of class 2"


@pytest.mark.ci
@pytest.mark.parametrize(("rounds", "copies"), [(0, 0), (1, 2)])
def test_the_memory_plan_has_the_generated_samples_and_their_padded_copy(rounds, copies):
    experiment = ggeur_experiment(target=1000, mode="centred").replace(federation={"rounds": rounds, "cohort": 1.0})
    federation = Federation(experiment)
    planned = WorkerMemory(federation, {}, assumed_broadcast(federation), workers=0).device()
    assert planned[Use.GENERATED] == copies * CLIENTS * 3 * 1000 * 4 * 4  # three classes, four float32 features
