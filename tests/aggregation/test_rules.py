"""Every registered rule against a slow float64 reference, on plain arrays; defects that other suites of rules have."""

from collections.abc import Callable
from itertools import combinations, pairwise
from typing import Any

import numpy as np
import plain_defences
import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from plain_flag import plain_flag

from fedgen import aggregate, registry
from fedgen.aggregation.base import residual
from fedgen.aggregation.centred_clipping import CentredClipping
from fedgen.aggregation.flag import Flag
from fedgen.aggregation.geometric_median import GeometricMedian
from fedgen.aggregation.krum import Krum, MultiKrum
from fedgen.aggregation.median import Median
from fedgen.aggregation.sorting import network
from fedgen.errors import SettingError
from fedgen.parameters import Array
from fedgen.streams import Streams

Reference = Callable[..., Array]


def krum_scores(rows: Array, f: int) -> list[tuple[float, float, float]]:
    """(score, with one neighbour more, with all) of every row."""
    scores = []
    for i, row in enumerate(rows):
        apart = sorted(float(np.sum((row - other) ** 2)) for j, other in enumerate(rows) if j != i)
        near = max(1, len(rows) - f - 2)
        scores.append((sum(apart[:near]), sum(apart[: near + 1]), sum(apart)))
    return scores


def krum(rows: Array, f: int) -> Array:
    scores = krum_scores(rows, f)
    return np.asarray(rows[min(range(len(rows)), key=scores.__getitem__)])


def multi_krum(rows: Array, f: int, select: int | None = None) -> Array:
    scores = krum_scores(rows, f)
    best = sorted(range(len(rows)), key=scores.__getitem__)[: select or len(rows) - f - 2]
    return np.asarray(rows[best].mean(0))


def nearest_mean(column: Array, centre: float, kept: int) -> float:
    return float(np.mean(sorted(column, key=lambda value: (abs(value - centre), value))[:kept]))


def meamed(rows: Array, f: int) -> Array:
    return np.array([nearest_mean(column, float(np.median(column)), len(rows) - f) for column in rows.T])


def trimmed_mean(rows: Array, f: int) -> Array:
    return np.asarray(np.sort(rows, axis=0)[f : len(rows) - f].mean(0))


def phocas(rows: Array, f: int) -> Array:
    centres = trimmed_mean(rows, f)
    return np.array(
        [nearest_mean(column, centre, len(rows) - f) for column, centre in zip(rows.T, centres, strict=True)]
    )


def bulyan(rows: Array, f: int) -> Array:
    left, chosen = list(rows), []
    for _ in range(len(rows) - 2 * f):
        scores = krum_scores(np.array(left), f)
        chosen.append(left.pop(min(range(len(left)), key=scores.__getitem__)))
    picked = np.array(chosen)
    return np.array([nearest_mean(column, float(np.median(column)), len(rows) - 4 * f) for column in picked.T])


def geometric_median(rows: Array, f: int, weights: Any = 1.0, radius: float = 0.0) -> Array:
    z = rows.mean(0)
    for _ in range(20_000):
        closeness = weights / np.sqrt(np.square(rows - z).sum(1) + max(radius**2, 1e-20))
        before, z = z, closeness @ rows / closeness.sum()
        if np.abs(z - before).max() < 1e-14:
            break
    return np.asarray(z)


def caf(rows: Array, f: int) -> Array:
    n = len(rows)
    kept, least, best = np.ones(n), np.inf, rows.mean(0)
    while kept.sum() > n - 2 * f:
        shares = kept / kept.sum()
        centre = shares @ rows
        _, sizes, axes = np.linalg.svd(np.sqrt(shares)[:, None] * (rows - centre), full_matrices=False)
        if sizes[0] ** 2 < least:
            least, best = sizes[0] ** 2, centre
        spread = ((rows - centre) @ axes[0]) ** 2 * (kept > 0)
        kept = kept * (1 - spread / spread.max())
    return np.asarray(best)


def smea(rows: Array, f: int) -> Array:
    def leading(subset: tuple[int, ...]) -> float:
        part = rows[list(subset)]
        return float(np.linalg.svd(part - part.mean(0), compute_uv=False)[0])

    return np.asarray(rows[list(min(combinations(range(len(rows)), len(rows) - f), key=leading))].mean(0))


def dnc(rows: Array, f: int, steps: int | None = None) -> Array:
    left = rows
    for part in range(f if steps is None else steps):
        inner = left - left.mean(0)
        axis = np.linalg.svd(inner, full_matrices=False)[2][0]
        order = np.argsort((inner @ axis) ** 2)
        left = left[order[: len(left) - (1 if steps is None else (f + steps - 1 - part) // steps)]]
    return np.asarray(left.mean(0))


def normalised_mean(rows: Array, f: int) -> Array:
    lengths = np.linalg.norm(rows, axis=1)
    return np.asarray(np.median(lengths) * (rows / lengths[:, None]).mean(0))


def cge(rows: Array, f: int) -> Array:
    return np.asarray(rows[np.argsort(np.linalg.norm(rows, axis=1))[: len(rows) - f]].mean(0))


def monna(rows: Array, f: int) -> Array:
    own = np.zeros(rows.shape[1])
    near = sorted([own, *rows], key=lambda row: float(np.linalg.norm(row - own)))
    return np.asarray(np.mean(near[: len(rows) + 1 - f], axis=0))


def cs_plus(rows: Array, f: int) -> Array:
    radius = sorted((np.linalg.norm(row) for row in rows), reverse=True)[2 * f]
    return np.asarray(np.mean([row * min(1, radius / np.linalg.norm(row)) for row in rows], axis=0))


def sign_majority(rows: Array, f: int) -> Array:
    signs = np.array([np.sign(sum(1 if value > 0 else -1 for value in column if value)) for column in rows.T])
    return np.asarray(signs * np.median(np.linalg.norm(rows, axis=1)) / np.sqrt(rows.shape[1]))


def own_update(rows: Array) -> Array:
    """What the server itself would send."""
    return np.asarray(np.median(rows, axis=0))


def fltrust(rows: Array, f: int) -> Array:
    root = own_update(rows)
    total, trust = np.zeros(rows.shape[1]), 0.0
    for row in rows:
        score = max(0.0, float(row @ root / np.linalg.norm(row) / np.linalg.norm(root)))
        total += score * row * np.linalg.norm(root) / np.linalg.norm(row)
        trust += score
    return np.asarray(total / trust if trust else total)


def diameter(rows: Array) -> float:
    return max(float(np.linalg.norm(a - b)) for a in rows for b in rows)


def mda(rows: Array, f: int) -> Array:
    subsets = combinations(range(len(rows)), len(rows) - f)
    return np.asarray(rows[list(min(subsets, key=lambda subset: diameter(rows[list(subset)])))].mean(0))


def foolsgold(rows: Array, f: int) -> Array:
    n = len(rows)
    similar = [[float(a @ b / np.linalg.norm(a) / np.linalg.norm(b)) for b in rows] for a in rows]
    most = [max(similar[i][j] for j in range(n) if j != i) for i in range(n)]
    trust = []
    for i in range(n):
        pardoned = [similar[i][j] * (most[i] / most[j] if most[j] > most[i] else 1) for j in range(n) if j != i]
        trust.append(min(1.0, max(0.0, 1 - max(pardoned))))
    share = np.array(trust) / max(trust)
    with np.errstate(divide="ignore"):
        share = np.clip(np.log(share / (1 - share)) + 0.5, 0, 1)
    return np.asarray(share @ rows / share.sum())


def centred_clipping(rows: Array, f: int, radius: float | None = None, iterations: int = 1) -> Array:
    centre = geometric_median(rows, f)
    for _ in range(iterations):
        lengths = np.linalg.norm(rows - centre, axis=1)
        factors = np.minimum(1, (radius or np.median(lengths)) / lengths)
        centre = centre + ((rows - centre) * factors[:, None]).mean(0)
    return centre


def voices(rows: Array, f: int, radius: float = 1.0, far: float = 8.0) -> Array:
    median = middle = geometric_median(rows, f)
    reach = np.median(np.linalg.norm(rows - median, axis=1))
    for _ in range(2):
        apart = rows - middle
        lengths = np.linalg.norm(apart, axis=1)
        apart = apart / np.maximum(lengths, 1e-3 * np.median(lengths))[:, None]
        alike = np.square((apart @ apart.T).clip(0, 1))
        np.fill_diagonal(alike, 1)
        heard = np.where(lengths > far * np.median(lengths), 0, 1 / alike.sum(1))
        middle = geometric_median(rows, f, heard, radius * max(0, 1 - 2.5 * f / len(rows)) * reach)
    step = middle - median
    return np.asarray(median + step * min(1, reach / max(float(np.linalg.norm(step)), 1e-300)))


REFERENCES: dict[str, Reference] = {
    "mean": lambda rows, f: np.asarray(rows.mean(0)),
    "median": lambda rows, f: np.asarray(np.median(rows, axis=0)),
    "trimmed_mean": trimmed_mean,
    "meamed": meamed,
    "phocas": phocas,
    "krum": krum,
    "multi_krum": multi_krum,
    "bulyan": bulyan,
    "geometric_median": geometric_median,
    "caf": caf,
    "smea": smea,
    "dnc": dnc,
    "normalised_mean": normalised_mean,
    "flag": plain_flag,
    "cge": cge,
    "mda": mda,
    "foolsgold": foolsgold,
    "centred_clipping": centred_clipping,
    "monna": monna,
    "cs_plus": cs_plus,
    "sign_majority": sign_majority,
    "fltrust": fltrust,
    "voices": voices,
    "auto": voices,
    "flame": plain_defences.flame,
    "robust_lr": plain_defences.robust_lr,
    "alignins": plain_defences.alignins,
    "signguard": plain_defences.signguard,
    "fldetector": lambda rows, f: np.asarray(np.median(rows, axis=0)),  # before it has a history
}


SLOW_REFERENCES = ("geometric_median", "centred_clipping", "voices", "auto")
"""Whose reference, plain Weiszfeld iteration, is not there yet after 20,000 steps where the result is near a row."""


def test_every_registered_rule_has_a_reference() -> None:
    assert {*REFERENCES, "learned_weights"} == set(registry.members("rule"))  # test_learned_weights.py has its own


def rows_of(n: int, d: int, seed: int, attackers: int = 0) -> Array:
    generator = np.random.default_rng(seed)
    rows = generator.normal(size=(n, d)) + 0.5
    rows[:attackers] *= -5
    return rows


@pytest.mark.parametrize("name", REFERENCES)
@given(st.integers(0, 2), st.integers(0, 4), st.integers(5, 40), st.integers(0, 999))
@settings(max_examples=10)
def test_rules_match_their_reference_implementations(name: str, f: int, spare: int, d: int, seed: int) -> None:
    rule = registry.build("rule", name, {})
    n = max(rule.minimum(f), 2) + spare
    rows = rows_of(n, d, seed, attackers=f)
    tolerance = 1e-3 if name in SLOW_REFERENCES else 1e-9
    result = rule(rows, f=f, root=own_update(rows), model=np.zeros(d)).aggregate
    np.testing.assert_allclose(result, REFERENCES[name](rows, f), rtol=tolerance, atol=tolerance)


def unequal_rows(n: int) -> Array:
    return np.asarray(rows_of(n, 60, seed=n, attackers=2) * np.linspace(0.5, 1.5, n)[:, None])


OPTIONS: dict[str, dict[str, Any]] = {
    "multi_krum": {"select": 3},
    "centred_clipping": {"radius": 7.5, "iterations": 3},
    "voices": {"radius": 0.6, "far": 1.4},
    "auto": {"far": 2.5},
    "robust_lr": {"threshold": 5},
    "flame": {"noise": 0.2},
    "alignins": {"top": 0.45, "cosine_radius": 1.4, "sign_radius": 0.7},
    "signguard": {"lower": 0.8, "upper": 1.2, "share": 0.6},
}


@pytest.mark.parametrize("n", [11, 14])
@pytest.mark.parametrize("name", OPTIONS)
def test_rules_follow_their_numerical_options(name: str, n: int) -> None:
    rows = unequal_rows(n)
    rule = registry.build("rule", name, OPTIONS[name])
    model = {"model": np.linspace(-1, 2, 60)} if rule.uses_model else {}
    expected = REFERENCES[name](rows, 2, **model, **OPTIONS[name])
    np.testing.assert_allclose(rule(rows, f=2, **model).aggregate, expected, atol=1e-7)


def test_dnc_rounds_its_share_of_f_up() -> None:
    rows = unequal_rows(11)
    rule = registry.build("rule", "dnc", {"share": 1.4, "steps": 2})
    np.testing.assert_allclose(rule(rows, f=3).aggregate, dnc(rows, 5, steps=2), atol=1e-9)


def test_the_geometric_median_is_smoothed_by_a_share_of_the_lowest_decile_of_distances() -> None:
    rows = unequal_rows(11)
    decile = sorted(np.linalg.norm(a - b) for a, b in combinations(rows, 2))[5]
    expected = geometric_median(rows, 0, radius=0.4 * decile)
    np.testing.assert_allclose(GeometricMedian(smoothing=0.4)(rows).aggregate, expected, atol=1e-7)


def test_each_rule_needs_the_updates_that_its_source_states() -> None:
    f = 5
    unusual = {
        "mean": 1,
        "foolsgold": 1,
        "fltrust": f + 1,
        "krum": 2 * f + 3,
        "multi_krum": 2 * f + 3,
        "bulyan": 4 * f + 3,
    }
    found = {name: registry.build("rule", name, {}).minimum(f) for name in REFERENCES}
    assert found == dict.fromkeys(REFERENCES, 2 * f + 1) | unusual
    assert registry.build("rule", "multi_krum", {"select": 9}).minimum(f) == 9 + f + 2
    for inner, buckets in {"mean": 2 * f + 1, "krum": 2 * f + 3}.items():
        rule = registry.build("rule_wrapper", "bucketing", {"size": 3}, inner=registry.build("rule", inner, {}))
        assert rule.minimum(f) == 3 * (buckets - 1) + 1


@pytest.mark.ci
@given(st.integers(1, 20), st.integers(1, 30), st.integers(0, 999))
@example(4, 1, 0)
@settings(max_examples=100)
def test_the_geometric_median_has_the_least_sum_of_distances(n: int, d: int, seed: int) -> None:
    """The rows' directions from it cancel, or, at a row, those of the others are no longer than 1."""
    rows = rows_of(n, d, seed, attackers=n // 3)
    pulls = rows - GeometricMedian()(rows).aggregate.numpy()
    lengths = np.linalg.norm(pulls, axis=1)
    near = int(lengths.argmin())
    others = np.arange(n) != near if lengths[near] < 1e-4 * np.median(lengths) or n == 1 else np.ones(n, bool)
    slope = np.linalg.norm((pulls[others] / lengths[others, None]).sum(0))
    assert slope <= (1e-6 if others.all() else 1 + 1e-6) or n == 2


@pytest.mark.ci
@given(st.integers(1, 20), st.data())
@settings(max_examples=100)
def test_sorting_networks_sort_any_sequence_of_zeros_and_ones(n: int, data: st.DataObject) -> None:
    """A network that sorts zeros and ones sorts everything (the 0-1 principle); here, random ones of them."""
    first = data.draw(st.integers(0, n - 1))
    wanted = range(first, data.draw(st.integers(first + 1, n)))
    values = data.draw(st.lists(st.integers(0, 1), min_size=n, max_size=n))
    wires: list[int | None] = list(values)
    for low, high, keep_low, keep_high in network(n, wanted):
        a, b = wires[low], wires[high]
        assert a is not None, "a wire that nobody wanted is read"
        assert b is not None, "a wire that nobody wanted is read"
        wires[low], wires[high] = (min(a, b) if keep_low else None), (max(a, b) if keep_high else None)
    assert [wires[wire] for wire in wanted] == sorted(values)[wanted.start : wanted.stop]


def test_the_sorting_network_of_eight_sorts_all_binary_inputs() -> None:
    bits = np.arange(256)[:, None] >> np.arange(8) & 1
    wires = list(bits.T)
    for low, high, *_ in network(8, range(8)):
        wires[low], wires[high] = np.minimum(wires[low], wires[high]), np.maximum(wires[low], wires[high])
    assert all((lower <= upper).all() for lower, upper in pairwise(wires))


# Rows inside wrappers.


@pytest.mark.parametrize(("wrapper", "told"), [("nnm", False), ("bucketing", False), ("arc", True)])
def test_per_row_values_are_reported_only_for_updates_that_clients_sent(wrapper: str, told: bool) -> None:
    assert ("value" in aggregate(rows_of(9, 12, 0), "flag", f=1, wrappers=[wrapper]).diagnostics.by_row) == told


def nnm(rows: Array, f: int) -> Array:
    mixed = []
    for row in rows:
        near = np.argsort(np.square(rows - row).sum(1), kind="stable")[: len(rows) - f]
        mixed.append(rows[near].mean(0))
    return np.array(mixed)


@pytest.mark.ci
@pytest.mark.parametrize("name", ["mean", "median", "geometric_median", "krum", "flag"])
@given(st.integers(0, 2), st.integers(0, 999))
@settings(max_examples=15)
def test_nearest_neighbour_mixing_is_the_rule_on_mixed_rows(name: str, f: int, seed: int) -> None:
    rows = rows_of(9, 12, seed, attackers=f)
    ours = aggregate(rows, name, f=f, wrappers=["nnm"]).aggregate
    np.testing.assert_allclose(ours, registry.build("rule", name, {})(nnm(rows, f), f=f).aggregate, atol=1e-6)


@pytest.mark.parametrize("name", ["median", "geometric_median"])
def test_bucketing_is_the_rule_on_means_of_drawn_buckets(name: str) -> None:
    rows = rows_of(9, 12, 0)
    order = Streams(0).words("bucketing", 0, torch.arange(9), 1)[:, 0].argsort(kind="stable")
    means = np.array([rows[order[first : first + 2]].mean(0) for first in range(0, 9, 2)])
    ours = aggregate(rows, name, f=1, wrappers=["bucketing"]).aggregate
    np.testing.assert_allclose(ours, registry.build("rule", name, {})(means, f=1).aggregate, atol=1e-9)


@pytest.mark.ci
@given(st.integers(1, 4), st.integers(1, 3), st.integers(0, 999))
@settings(max_examples=100)
def test_dnc_leaves_rows_out_in_steps(f: int, steps: int, seed: int) -> None:
    steps = min(f, steps)
    rows = rows_of(11, 30, seed, attackers=f)
    np.testing.assert_allclose(aggregate(rows, "dnc", f=f, steps=steps).aggregate, dnc(rows, f, steps), atol=1e-9)


def test_attackers_in_different_directions_do_not_evade_dnc() -> None:
    """In one step, as published, only the farthest of three is seen for sure: ten draws of large noise show it."""
    farthest = {1: 0.0, 3: 0.0}
    for seed in range(10):
        rows = rows_of(15, 200, seed)
        rows[:3] = 100 * rows_of(3, 200, seed + 99)
        centre = rows[3:].mean(0)
        honest = np.linalg.norm(rows[3:] - centre, axis=1).max()
        for steps in farthest:
            moved = aggregate(rows, "dnc", f=3, steps=steps).aggregate.numpy() - centre
            farthest[steps] = max(farthest[steps], float(np.linalg.norm(moved)) / honest)
    assert farthest[3] < 1 < farthest[1]


@pytest.mark.ci
@given(st.integers(3, 11), st.integers(1, 5), st.integers(0, 999))
@settings(max_examples=100)
def test_minimum_diameter_is_exact(n: int, f: int, seed: int) -> None:
    rows = rows_of(n, 3, seed)
    f = min(f, (n - 1) // 2)
    coefficients = aggregate(rows, "mda", f=f).coefficients
    assert coefficients is not None
    kept = rows[coefficients.numpy() > 0]
    assert len(kept) == n - f
    best = min(diameter(rows[list(subset)]) for subset in combinations(range(n), n - f))
    assert diameter(kept) == pytest.approx(best)


def test_centred_clipping_starts_from_the_last_aggregate() -> None:
    """From 0 with radius 2: rows 1, 3 and -9 pull 1, 2 and -2, so v = 1/3; then 2/3, 2 and -2, so v = 5/9."""
    rule = CentredClipping(centre="last", radius=2.0)
    rows = np.array([[1.0], [3.0], [-9.0]])
    first = rule(rows, f=1)
    second = rule(rows, f=1, memory=first.memory)
    assert [float(each.aggregate) for each in (first, second)] == pytest.approx([1 / 3, 5 / 9])
    twice = CentredClipping(centre="last", radius=2.0, iterations=2)(rows, f=1)
    assert float(twice.aggregate) == pytest.approx(5 / 9)


def test_static_and_adaptive_clipping_bound_the_norms() -> None:
    """Lengths 1, 2, 4, 9, f = 1: k = floor(2 * 3 / 4) = 1, so the longest becomes 4; a radius 2 makes 1, 2, 2, 2."""
    rows = np.array([[1.0], [2.0], [4.0], [9.0]])
    assert float(aggregate(rows, "mean", f=1, wrappers=["arc"]).aggregate) == pytest.approx(11 / 4)
    clip = {"name": "clip", "radius": 2.0}
    assert float(aggregate(rows, "mean", f=1, wrappers=[clip]).aggregate) == pytest.approx(7 / 4)
    assert float(aggregate(rows, "median", f=1, wrappers=[clip]).aggregate) == pytest.approx(2)


# On arrays, as a library.


def test_arrays_of_numpy_and_torch_keep_their_type_and_are_not_changed() -> None:
    rows = rows_of(7, 5, 0)
    before = rows.copy()
    assert Median()(rows, f=1).aggregate.dtype == torch.float64
    assert (rows == before).all()
    single = Median()(torch.from_numpy(rows).float(), f=1).aggregate
    assert single.dtype == torch.float32
    np.testing.assert_allclose(single, Median()(rows, f=1).aggregate, rtol=1e-5)


@pytest.mark.parametrize("name", REFERENCES)
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_half_precision_is_computed_in_single(name: str, dtype: torch.dtype) -> None:
    rule = registry.build("rule", name, {})
    rows = torch.from_numpy(rows_of(11, 40, 0)).to(dtype)
    root = rows.float().mean(0).to(dtype)
    result = rule(rows, f=1, root=root, model=np.zeros(40)).aggregate
    assert result.dtype == dtype
    expected = rule(rows.float(), f=1, root=root, model=np.zeros(40)).aggregate.to(dtype)
    np.testing.assert_allclose(result.float(), expected.float(), atol=1e-6)


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"rows": np.zeros(3)}, r"rows must be \[n, d\]"),
        ({"rows": np.zeros((3, 4, 2))}, r"rows must be \[n, d\]"),
        ({"rows": np.zeros((3, 4), int)}, "floating-point"),
        ({"rows": np.zeros((0, 4))}, r"rows must be \[n, d\]"),
        ({"rows": np.zeros((5, 4)), "f": 2}, "takes at least 7"),
        ({"rows": np.zeros((5, 4)), "f": -1}, "f = -1"),
        ({"rows": np.array([[1.0], [np.nan], [1.0], [np.inf], [1.0]])}, r"rows \[1, 3\] are not finite"),
    ],
)
def test_rows_that_do_not_fit_are_refused(wrong: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Krum()(wrong.pop("rows"), **wrong)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ({"rule": "krumm"}, "krum"),
        ({"rule": "flag", "forms": "unit"}, "unknown key of flag; did you mean 'form'"),
        ({"rule": "flag", "form": "round"}, "form: expected"),
        ({"wrappers": [{"name": "bucketing", "sise": 2}]}, "size"),
        ({"wrappers": ["nmm"]}, "nnm"),
    ],
)
def test_unknown_names_and_arguments_are_refused(call: dict[str, Any], message: str) -> None:
    with pytest.raises(SettingError, match=message):
        aggregate(np.zeros((5, 4)), **call)


@pytest.mark.parametrize("weights", [[1.0, 2.0], [0.0] * 5, [1.0, 1.0, 1.0, 1.0, -1.0], [np.nan] * 5])
def test_invalid_weights_are_refused(weights: list[float]) -> None:
    with pytest.raises(ValueError, match=r"weights must be 5 numbers"):
        aggregate(np.ones((5, 4)), weights=weights)


def test_a_fractional_f_is_refused() -> None:
    with pytest.raises(ValueError, match=r"f = 2.5"):
        aggregate(np.ones((9, 4)), "flag", f=2.5)  # type: ignore[arg-type]


@pytest.mark.parametrize("wrong", [{"form": "round"}, {"iterations": 0}, {"regularisation": -1.0}])
def test_a_rule_checks_its_parameters_wherever_it_is_made(wrong: dict[str, Any]) -> None:
    with pytest.raises(SettingError, match=next(iter(wrong))):
        Flag(**wrong)


def test_views_read_only_arrays_and_rows_with_gradients_are_taken() -> None:
    rows = rows_of(7, 5, 0)
    expected = Median()(rows, f=1).aggregate
    fixed = rows.copy()
    fixed.flags.writeable = False
    for given_rows in (fixed, rows[::-1][::-1], torch.tensor(rows, requires_grad=True)):
        assert torch.equal(Median()(given_rows, f=1).aggregate, expected)


@pytest.mark.ci
@pytest.mark.needs("gpu")
@pytest.mark.parametrize("name", REFERENCES)
def test_rules_give_the_same_result_on_gpu_and_cpu(name: str) -> None:
    rows = torch.from_numpy(rows_of(11, 40, 0)).float()
    rule, root = registry.build("rule", name, {}), rows.mean(0)
    model = torch.ones(40)
    there = rule(rows.cuda(), f=1, root=root.cuda(), model=model.cuda()).aggregate
    assert there.is_cuda
    torch.testing.assert_close(there.cpu(), rule(rows, f=1, root=root, model=model).aggregate, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("name", REFERENCES)
@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_a_non_finite_row_is_refused_with_its_index(name: str, value: float) -> None:
    """ByzFL's Krum returns it, and its median, geometric median and MeaMed are NaN in every column.

    Order statistics may leave out an infinite value, as any other.
    """
    rule = registry.build("rule", name, {})
    rows = rows_of(rule.minimum(1) + 2, 20, 0)
    rows[2, 7] = value
    if name in ("median", "trimmed_mean", "meamed", "phocas", "sign_majority") and np.isinf(value):
        assert rule(rows, f=1).aggregate.isfinite().all()
        return
    with pytest.raises(ValueError, match=r"rows \[2\] are not finite"):
        rule(rows, f=1, root=np.ones(20), model=np.zeros(20))


@pytest.mark.parametrize(
    ("root", "message"), [(None, "root must be the server's own"), (np.ones(3), r"\[20\] numbers")]
)
def test_fltrust_refuses_a_missing_or_invalid_root_update(root: Array | None, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        aggregate(rows_of(5, 20, 0), "fltrust", f=1, root=root)


@pytest.mark.parametrize("root", [np.zeros(20), np.full(20, np.nan), -np.ones(20)])
def test_fltrust_returns_zero_if_no_update_aligns_with_the_root_update(root: Array) -> None:
    assert not aggregate(np.abs(rows_of(5, 20, 0)), "fltrust", f=1, root=root).aggregate.any()


# Defects of other suites.


def test_a_geometric_median_of_small_updates_is_not_their_mean() -> None:
    """ByzFL's smoothing is .1 whatever the updates are: scaled by 1e-3 they get their mean."""
    rows = rows_of(9, 20, 3, attackers=2)
    for factor in (1e-8, 1e-3, 1e8):
        ours = GeometricMedian()(factor * rows, f=2).aggregate
        np.testing.assert_allclose(ours, factor * geometric_median(rows, 2), rtol=1e-5, atol=1e-7 * factor)


@pytest.mark.ci
@given(st.integers(0, 4), st.integers(1, 6), st.integers(1, 30), st.integers(0, 999), st.integers(-3, 3))
@settings(max_examples=100)
def test_no_attack_moves_voices_beyond_their_bound(f: int, spare: int, d: int, seed: int, power: int) -> None:
    """Attackers at any distance, who agree on a direction and hide it behind noise of their own or not."""
    generator = np.random.default_rng(seed)
    honest = generator.normal(size=(f + spare, d)) * generator.exponential(size=(f + spare, 1))
    shared, noise = generator.normal(size=d), generator.normal(size=(f, d)) * generator.integers(0, 3)
    rows = np.concatenate([honest, 10.0**power * (shared + noise)])
    rule = registry.build("rule", "voices", {"radius": 1.0 + seed % 3})
    moved = np.linalg.norm(rule(rows, f=f).aggregate.numpy() - honest.mean(0))
    distances = np.linalg.norm(honest - honest.mean(0), axis=1)
    share = f / len(rows)
    assert moved <= (4 * (1 - share) / (1 - 2 * share) * distances.mean() + distances.max()) * (1 + 1e-6) + 1e-9


def test_a_larger_radius_gives_an_unusual_client_more_weight_in_voices() -> None:
    rows = np.random.default_rng(0).normal(size=(15, 200))
    rows[0] *= 2
    usual, wide = (registry.build("rule", "voices", {"radius": radius})(rows, f=3) for radius in (1.0, 2.0))
    assert usual.coefficients[0] < wide.coefficients[0] < 1 / 15
    np.testing.assert_allclose(wide.aggregate, voices(rows, 3, radius=2.0), atol=1e-5)


@pytest.mark.parametrize(("hidden", "f", "of_median"), [(0.0, 3, 0.75), (0.4, 3, 0.75), (0.0, 6, 0.3), (0.2, 6, 0.5)])
def test_colluding_attackers_move_voices_less_than_the_geometric_median(
    hidden: float, f: int, of_median: float
) -> None:
    generator = np.random.default_rng(0)
    rows = generator.normal(size=(15, 2_000))
    rows[:f] = 3 * ((1 - hidden) * generator.normal(size=2_000) + hidden * generator.normal(size=(f, 2_000)))
    centre = rows[f:].mean(0)
    moved = [
        float(np.linalg.norm(registry.build("rule", name, {})(rows, f=f).aggregate.numpy() - centre))
        for name in ("voices", "geometric_median")
    ]
    assert moved[0] < of_median * moved[1]


@pytest.mark.parametrize("n", [20, 30])
def test_krums_choice_does_not_change_with_a_common_offset(n: int) -> None:
    """ByzFL's changes at n > 25, where torch.cdist takes squares apart; Flower's distances are of whole models."""
    rows = 1e-3 * rows_of(n, 50, 4)
    for offset in (10.0, 1e3):
        assert torch.equal(Krum()(rows + offset, f=4).coefficients, Krum()(rows, f=4).coefficients)  # type: ignore[arg-type]


def test_multi_krum_ignores_reported_weights() -> None:
    """In Flower, one accepted Byzantine client that reports 1e12 samples owns the model."""
    rows, weights = rows_of(9, 20, 5), np.ones(9)
    weights[3] = 1e12
    assert torch.equal(MultiKrum()(rows, f=2, weights=weights).aggregate, MultiKrum()(rows, f=2).aggregate)


@pytest.mark.parametrize("name", ["caf", "smea"])
def test_spectral_rules_are_deterministic(name: str) -> None:
    """ByzFL's are random: one step of power iteration from an unseeded vector."""
    rows = rows_of(11, 30, 6, attackers=2)
    first = aggregate(rows, name, f=2).aggregate
    for _ in range(3):
        torch.rand(3)
        assert torch.equal(aggregate(rows, name, f=2).aggregate, first)


def test_smea_beyond_its_subsets_is_near_the_exact_one() -> None:
    rows = rows_of(12, 30, 7, attackers=3)
    exact, greedy = (aggregate(rows, "smea", f=3, subsets=subsets).coefficients for subsets in (100_000, 1))
    assert exact is not None
    assert greedy is not None
    assert torch.equal(exact, greedy), "three rows five times as long are the ones to leave out"


def test_the_residual_is_the_most_that_rows_vary_in_one_direction() -> None:
    rows = rows_of(8, 20, 10)
    inner = rows - rows.mean(0)
    expected = np.linalg.svd(inner, compute_uv=False)[0] ** 2 / 8
    assert residual(rows @ rows.T, np.full(8, 1 / 8)) == pytest.approx(expected)
    assert float(aggregate(rows, "krum", f=1).diagnostics.scalars["residual"]) > expected
