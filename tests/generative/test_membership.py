"""The membership audit of class statistics: it finds a leak, raises no false alarm, and says when it cannot tell."""

import numpy as np
import pytest
import torch
from sklearn.metrics import roc_auc_score

from fedgen.judging.baselines import fit_gaussians
from fedgen.judging.membership import audit_statistics

NAMES = ("cat", "dog", "bird")


def draw(counts, seed, features=48):
    """Return samples of classes with different means and spreads."""
    y = torch.arange(len(counts)).repeat_interleave(torch.tensor(counts))
    x = torch.randn(len(y), features, generator=torch.Generator().manual_seed(seed))
    return x * (1 + y[:, None]) + y[:, None], y


def statistics(x, y, rank):
    means = torch.stack([x[y == label].mean(0) for label in y.unique()])
    axes = torch.zeros(len(means), rank, x.shape[1])
    for label, mean in enumerate(means):
        found = torch.linalg.svd(x[y == label] - mean, full_matrices=False).Vh[:rank]
        axes[label, : len(found)] = found
    return means, axes


def test_members_are_found_as_by_a_plain_projection():
    members, others = draw([100, 100], 0), draw([100, 100], 1)
    means, axes = statistics(*members, 16)
    audit = audit_statistics(means, axes, members, others, NAMES)
    x, y = map(torch.cat, zip(members, others, strict=True))
    centred = x - means[y]
    shares = (axes[y] @ centred[..., None]).square().sum((1, 2)) / centred.square().sum(1)
    assert audit.verdict.fails
    assert audit.auc == pytest.approx(roc_auc_score([1] * 200 + [0] * 200, shares), abs=0.03)
    assert audit.true_positive_rate > 0.2
    assert f"AUC of {audit.auc:.2f}" in audit.summary
    assert audit == audit_statistics(means, axes, members, others, NAMES)


@pytest.mark.release
def test_statistics_of_other_samples_raise_no_alarm_although_the_class_frequencies_differ():
    unrelated = statistics(*draw([100, 100], 0), 16)
    audits = [
        audit_statistics(*unrelated, draw([2000, 500], seed), draw([500, 2000], seed + 100), NAMES)
        for seed in range(1, 9)
    ]
    assert all(audit.verdict.holds and "no guarantee" in audit.summary for audit in audits)
    assert np.mean([audit.auc for audit in audits]) == pytest.approx(0.5, abs=0.015)


@pytest.mark.ci
def test_a_small_class_that_leaks_is_not_hidden_by_large_ones():
    members = draw([2000, 2000, 30], 0)
    means, axes = statistics(*draw([100, 100, 30], 1), 8)
    means[2], axes[2] = (each[2] for each in statistics(*members, 8))
    audit = audit_statistics(means, axes, members, draw([1900, 1900, 30], 2), NAMES)
    assert audit.verdict.fails
    assert "'bird' is exposed" in audit.summary


MEMBERS, OTHERS = draw([500, 500], 1), draw([500, 500], 2)
MEANS, AXES = statistics(*draw([100, 100], 0), 16)


def test_the_reference_finds_members_although_the_axes_span_all_samples():
    members, others = draw([100, 100], 0), draw([600, 600], 1)
    released = fit_gaussians(*members, torch.tensor([100, 100]), 48, 0.0)
    audit = audit_statistics(released.means, released.axes, members, others, NAMES)
    assert audit.verdict.fails
    assert audit.auc > 0.7


@pytest.mark.parametrize("blur", [0.0, 1.0])
def test_a_reference_from_another_distribution_raises_no_alarm(blur):
    unrelated = fit_gaussians(*draw([500, 500], 3), torch.tensor([500, 500]), 48, blur)
    audit = audit_statistics(unrelated.means, unrelated.axes, MEMBERS, (OTHERS[0] + 0.5, OTHERS[1]), NAMES, blur)
    assert audit.verdict.untested
    assert "different distributions" in audit.summary


@pytest.mark.parametrize(
    ("axes", "others", "reason"),
    [
        (AXES, draw([10, 10], 2), "needs 40 test samples"),
        (AXES, MEMBERS, "and got 0"),
        (AXES, draw([30, 30], 2), "too few to rule out"),
        (AXES, draw([500, 3], 2), "'dog' has too few"),
        (AXES, (MEMBERS[0] + 0.01 * OTHERS[0], MEMBERS[1]), "near copies"),
        (
            AXES,
            (OTHERS[0] + 2 * (OTHERS[0][:, None, :16] @ AXES[OTHERS[1]])[:, 0], OTHERS[1]),
            "different distributions",
        ),
        (AXES / 0, OTHERS, "not finite"),
    ],
    ids=["tiny", "same", "few", "rare-class", "near-copies", "shifted", "infinite"],
)
def test_an_attack_that_could_not_have_shown_a_leak_is_untested(axes, others, reason):
    audit = audit_statistics(MEANS, axes, MEMBERS, others, NAMES)
    assert audit.verdict.untested
    assert reason in audit.summary


def test_test_samples_of_other_classes_show_nothing():
    members, others = draw([100, 0], 0), draw([0, 100], 1)
    assert "no class has both" in audit_statistics(MEANS, AXES, members, others, NAMES).summary


@pytest.mark.parametrize("shape", [(1,), (3,), (1, 2, 2), (4, 5, 7)])
def test_samples_of_any_shape_get_a_verdict(shape):
    members, others = (draw([60, 60], seed, torch.Size(shape).numel()) for seed in (0, 1))
    shaped = [(x.view(-1, *shape), y) for x, y in (members, others)]
    audit = audit_statistics(*statistics(*members, 8), *shaped, NAMES)
    assert audit.verdict.fails == (len(members[0].T) > 8)
    assert 0.4 < audit.auc <= 1
