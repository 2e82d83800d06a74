"""Membership inference against the class means and principal axes that a generator holds.

Exact axes of a class are combinations of its training samples. The fine detail of a member therefore lies closer to
their span than that of another sample of the class. Against blurred statistics, `ReferenceAttack` is stronger. The
audit runs both attacks, and reports the one with the higher AUC.
"""

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from math import sqrt

import torch
from torch import Tensor
from torch.nn.functional import normalize

from fedgen.basics.duplicates import fingerprints, is_first
from fedgen.basics.json_types import Json
from fedgen.basics.verdict import Verdict
from fedgen.contracts.dataset import Dataset
from fedgen.judging.baselines import Gaussians, Neighbours, fit_gaussians, leading_axes
from fedgen.judging.reference_attack import ReferenceAttack
from fedgen.judging.roc import WIDEST, Chance, estimate_auc, true_positive_rate
from fedgen.machine.device import HOST, on_host
from fedgen.machine.random_generator import isolated_rng, seed_rng
from fedgen.parameters import Tensors

COMPARED, FEWEST = 4000, 40
"""The most and the fewest test samples that serve as non-members."""

COMMON_AXES = 256
"""The most principal axes of non-members that the attacker suppresses, to leave the fine detail."""

CLASS_SIGMAS, FEWEST_PER_CLASS = 4.0, 12
"""The significance threshold for a single class, and the members and non-members with which it can be reached."""

SPANNED = 1e-4
"""The share of a sample's detail outside the axes below which half precision, rather than membership, decides."""

MOST_COPIES = 0.25
"""The share of non-members that may be near copies of members before a comparison of the two shows nothing."""

CROSS_FITTED = 1.5
"""The factor on the variance of an AUC if each half of the non-members is the reference for the other half."""

SHIFTED = "test and training samples come from different distributions"

ADVICE = "Every client and every export has these statistics; a higher model.networks.blur reveals less."


@dataclass(frozen=True)
class MembershipAudit:
    """The verdict on "the class statistics identify no training sample", with the attack's figures if it could run.

    `true_positive_rate` is taken at 1 % false positives, and needs 100 non-members.
    """

    verdict: Verdict
    auc: float | None = None
    true_positive_rate: float | None = None

    @property
    def summary(self) -> str:
        """The verdict as the report and the model card state it."""
        reason = self.verdict.reason
        if self.verdict.fails:
            return f"The generator's class statistics identify training samples: {reason}. {ADVICE}"
        if self.verdict.untested:
            return f"Whether the generator's class statistics identify training samples could not be tested: {reason}."
        return f"The attacks on the generator's class statistics found no leak, which is no guarantee: {reason}."

    def to_json(self) -> dict[str, Json]:
        return {**asdict(self), "summary": self.summary}


def audit_generator(
    constants: Tensors, dataset: Dataset, training: Tensor, blur: float, device: torch.device = HOST
) -> MembershipAudit | None:
    """Audit a generator by its shared buffers, or return None if they hold no class statistics.

    training int64[s] has the positions in the data set of the samples that participants hold, and `blur` is the
    strength with which the statistics were blurred. The attacks run on the `device`, and a GPU gives them other random
    numbers than the host.
    """
    if "generator.axes" not in constants:
        return None
    if not len(training):
        return _untested("the training samples stay at the sites; audit a simulation of the experiment")
    means, axes = (constants[f"generator.{name}"].to(device, torch.float32) for name in ("means", "axes"))
    members, others = (dataset.x[training], dataset.y[training]), (dataset.test_x[:], dataset.test_y)
    return audit_statistics(means, axes, members, others, dataset.classes, blur)


@dataclass(frozen=True)
class AttackScores:
    """{class: scores[2, n]} of n members and n non-members, and the factor on the variance of their AUC.

    A higher score suggests membership. Scores are standardised within a class, in which both groups are equally large,
    so that the class itself says nothing about membership.
    """

    by_class: dict[int, Tensor]
    inflation: float = 1.0

    @property
    def pooled(self) -> Tensor:
        return torch.cat([torch.empty(2, 0), *self.by_class.values()], 1).double()

    @property
    def auc(self) -> Chance:
        auc = estimate_auc(*self.pooled.numpy())
        return Chance(auc.value, self.inflation * auc.variance)

    @property
    def exposed(self) -> list[int]:
        """The classes whose members rank significantly above their non-members."""
        return [label for label, each in self.by_class.items() if _sigmas(each) > CLASS_SIGMAS * sqrt(self.inflation)]


def audit_statistics(
    means: Tensor,
    axes: Tensor,
    members: tuple[Tensor, Tensor],
    others: tuple[Tensor, Tensor],
    classes: Sequence[str],
    blur: float = 0.0,
) -> MembershipAudit:
    """Attack means[C, d] and axes[C, r, d] with this `blur`, to tell the labelled samples `members` from `others`.

    The attacks run on the device of the means.
    """
    if not (means.isfinite().all() and axes.isfinite().all()):
        return _untested("they are not finite")

    # 1. Score equally many members and non-members. The fixed seed makes the audit repeatable.
    with isolated_rng():
        seed_rng(0)
        x, y = _distinct(*members, means.device)
        other_x, other_y = _distinct(*others, means.device, without=x)
        if len(other_y) < FEWEST:
            return _untested(f"that needs {FEWEST} test samples that are not training samples, and got {len(other_y)}")
        detail = _score_detail(means, axes, x, y, other_x[:COMPARED], other_y[:COMPARED])
        shape = (-1, *members[0].shape[1:])
        reference, control = _score_by_reference(
            Gaussians(means, axes), blur, x.view(shape), y, other_x.view(shape), other_y
        )

    # 2. Measure how well the stronger attack tells the two groups apart, over all classes. A reference also tells them
    # apart if their distributions differ, and then counts only if it does significantly better than the control.
    is_confounded = control.auc.value - control.auc.margin > 0.5 and not reference.auc.exceeds(control.auc)
    attacks = [each for each in ([detail] if is_confounded else [detail, reference]) if each.by_class]
    if not attacks:
        return _untested(SHIFTED if is_confounded else "no class has both training samples and enough test samples")
    strongest = max(attacks, key=lambda each: each.auc.value)
    auc = strongest.auc
    member_scores, other_scores = strongest.pooled.numpy()
    caught = true_positive_rate(member_scores, other_scores)
    count = len(member_scores)
    found = f"membership inference on {count:,} training and as many test samples has an AUC of {auc.value:.2f}"
    found += f" ± {auc.margin:.2f} (guessing: 0.50)"
    if caught is not None:
        found += f", and finds {100 * caught.share:.0f} % of the training samples at 1 % false positives"

    # 3. A significant leak fails, even in a single class. Finding none counts only if the attack could have found one,
    # so every reason to doubt that makes the verdict "untested".
    exposed = [label for attack in attacks for label in attack.exposed]
    tried = {label for attack in attacks for label, each in attack.by_class.items() if len(each.T) >= FEWEST_PER_CLASS}
    untried = [label for label in y.unique().tolist() if label not in tried]
    if auc.value - auc.margin > 0.5 or (caught is not None and caught.sure):
        verdict = Verdict("fails", found)
    elif exposed:
        verdict = Verdict("fails", f"the class {classes[exposed[0]]!r} is exposed, although over all classes {found}")
    elif auc.value + auc.margin > 0.5 + WIDEST:
        verdict = Verdict("untested", f"the samples are too few to rule out an AUC of {0.5 + WIDEST}; {found}")
    elif is_confounded or detail.auc.value + detail.auc.margin < 0.5:
        verdict = Verdict("untested", f"{SHIFTED}; {found}")
    elif untried:
        obstacle = f"the class {classes[untried[0]]!r} has too few test or training samples"
        verdict = Verdict("untested", f"{obstacle}; {found}")
    elif Neighbours.of(other_x[:200], x).copies() > MOST_COPIES:
        verdict = Verdict("untested", f"many test samples are near copies of training samples; {found}")
    else:
        verdict = Verdict("holds", found)
    return MembershipAudit(verdict, auc.value, None if caught is None else caught.share)


def _untested(reason: str) -> MembershipAudit:
    return MembershipAudit(Verdict("untested", reason))


def _distinct(x: Tensor, y: Tensor, device: torch.device, without: Tensor | None = None) -> tuple[Tensor, Tensor]:
    """Return the distinct samples that are not in `without`, as shuffled rows x[s, d] and y[s] on the device."""
    x = x.flatten(1).to(device, torch.float32)
    keys = fingerprints(x)
    kept = is_first(keys) if without is None else is_first(keys) & ~torch.isin(keys, fingerprints(without))
    places = kept.nonzero()[torch.randperm(int(kept.sum())), 0]
    return x[places], y.to(device)[places]


def _candidates(x: Tensor, y: Tensor, other_x: Tensor, other_y: Tensor, half: int) -> Iterator[tuple[int, Tensor]]:
    """Yield each class with [2, n, d], equally many members and non-members from the even or the odd positions."""
    for label in other_y[half::2].unique().tolist():
        groups = x[half::2][y[half::2] == label], other_x[half::2][other_y[half::2] == label]
        if count := min(map(len, groups)):
            yield label, torch.stack([group[:count].flatten(1) for group in groups])


def _join_halves(scores: dict[int, list[Tensor]], inflation: float = 1.0) -> AttackScores:
    return AttackScores({label: on_host(torch.cat(halves, 1)) for label, halves in sorted(scores.items())}, inflation)


def _score_by_reference(
    released: Gaussians, blur: float, x: Tensor, y: Tensor, other_x: Tensor, other_y: Tensor
) -> tuple[AttackScores, AttackScores]:
    """Attack the released Gaussians, and as a control those of the members that are not being scored.

    The reference for each half of the candidates has all other non-members.
    """
    counts, rank = y.bincount(minlength=len(released.means)), released.axes.shape[1]
    scores: dict[int, list[Tensor]] = {}
    control_scores: dict[int, list[Tensor]] = {}
    for half in (0, 1):
        is_reference = counts[other_y] > 0
        is_reference[half:COMPARED:2] = False
        sizes = other_y[is_reference].bincount(minlength=len(counts))
        if len(y) < 2 or sizes.max() < 2:
            continue
        attack = ReferenceAttack.of(other_x[is_reference], other_y[is_reference], counts, rank, blur)
        control = fit_gaussians(x[1 - half :: 2], y[1 - half :: 2], counts, rank, blur)
        for label, pairs in _candidates(x, y, other_x[:COMPARED], other_y[:COMPARED], half):
            if sizes[label] >= 2:
                for found, gaussians in ((scores, released), (control_scores, control)):
                    found.setdefault(label, []).append(attack.scores(gaussians, label, pairs.flatten(0, 1)).view(2, -1))
    return _join_halves(scores, CROSS_FITTED), _join_halves(control_scores, CROSS_FITTED)


def _score_detail(means: Tensor, axes: Tensor, x: Tensor, y: Tensor, other_x: Tensor, other_y: Tensor) -> AttackScores:
    """Score each half of the candidates by their fine detail, which the other half of the non-members defines."""
    scores: dict[int, list[Tensor]] = {}
    for half in (0, 1):
        detail = FineDetail.of(other_x[1 - half :: 2])
        for label, pairs in _candidates(x, y, other_x, other_y, half):
            outside = _share_outside(detail(pairs - means[label]), detail(axes[label]))
            if SPANNED < outside[1].median() < 1:
                score = -outside.clamp_min(SPANNED).log()
                scores.setdefault(label, []).append((score - score.mean()) / score.std().clamp_min(1e-6))
    return _join_halves(scores)


@dataclass(frozen=True, eq=False)
class FineDetail:
    """Suppresses coarse structure: it scales the components along axes[r, d] by gains[r], their inverse variances."""

    axes: Tensor
    gains: Tensor

    @classmethod
    def of(cls, x: Tensor) -> FineDetail:
        """Fit the map to x[s, d]. The gain of the last axis is 1, like that of all other directions."""
        deviations, axes = leading_axes(x - x.mean(0), min(COMMON_AXES, len(x) // 4, x.shape[1] // 4))
        kept = deviations > 0.01 * deviations[:1]
        return cls(axes[kept], (deviations[kept][-1:] / deviations[kept]).square())

    def __call__(self, x: Tensor) -> Tensor:
        return x - (x @ self.axes.mT * (1 - self.gains)) @ self.axes


def _share_outside(x: Tensor, axes: Tensor) -> Tensor:
    """Return the share [...] of the squared norm of x[..., d] outside the span of axes[r, d], which may have zeros."""
    _, values, basis = torch.linalg.svd(on_host(axes), full_matrices=False)  # a GPU's may not converge with zeros
    inside: Tensor = normalize(x, dim=-1) @ basis[values > 1e-5 * values[0]].to(x.device).mT
    return 1 - inside.square().sum(-1)


def _sigmas(scores: Tensor) -> float:
    """Return the z-score of the Mann-Whitney test that the members in scores[2, n] rank above the non-members."""
    count = scores.shape[1]
    return (estimate_auc(*scores.double().numpy()).value - 0.5) / sqrt((2 * count + 1) / (12 * count**2))
