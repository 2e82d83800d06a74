"""The second moments of the inputs that a layer was trained on, as far as the updates of its weights show them."""

import torch
from torch import Tensor
from torch.nn.functional import normalize

RANK = 64
"""The number of input directions in which clients are compared."""

RIDGE = 0.02
"""The energy that is added in every direction, relative to the mean energy of an input."""

LEVELLING = 0.3
"""The norm, relative to the mean one, above which the rows of a layer count about equally."""

TINY = 1e-30


def input_moments(layer: Tensor, seed: int) -> tuple[Tensor, Tensor]:
    """Return the moments [n, r, r] of the updates layer[n, outputs, inputs], and their orthonormal basis [inputs, r].

    The basis spans the r <= `RANK` leading input directions of all clients. The moments do not depend on the size of an
    update, and have a trace of at most 1.
    """
    rows = (layer / layer.abs().amax((1, 2), keepdim=True).clamp_min(TINY)).float()
    norms = rows.norm(dim=2, keepdim=True)
    rows = rows / (norms + LEVELLING * norms.mean(1, keepdim=True)).clamp_min(TINY)
    rows = rows / rows.norm(dim=(1, 2), keepdim=True).clamp_min(TINY)
    basis = _leading_basis(rows.flatten(0, 1), seed)
    projected = rows @ basis
    return projected.mT @ projected, basis


def _leading_basis(rows: Tensor, seed: int) -> Tensor:
    """Approximate the leading right singular vectors of rows[m, inputs] by a randomised range finder."""
    if rows.shape[1] <= RANK:
        return torch.eye(rows.shape[1])
    mixture = torch.randn(len(rows), RANK, generator=torch.Generator().manual_seed(seed))
    basis: Tensor = torch.linalg.qr(rows.T @ (rows @ (rows.T @ mixture))).Q
    return basis


def typical_moment(moments: Tensor, floor: float) -> tuple[Tensor, Tensor]:
    """Return the eigenvalues [r] and eigenvectors [r, r] of the geometric mean of moments[n, r, r] + floor I.

    Unlike the arithmetic mean, it stays small in a direction in which only a minority has much energy.
    """
    values, vectors = torch.linalg.eigh(moments + floor * torch.eye(moments.shape[1]))
    logarithms = (vectors * values.clamp_min(floor).log()[:, None]) @ vectors.mT
    values, vectors = torch.linalg.eigh(logarithms.mean(0))
    return values.exp(), vectors


def rarities(layer: Tensor, seed: int, holds_class: Tensor | None = None, threshold: float = 3.0) -> Tensor:
    """Return [n, 2] for the updates layer[n, outputs, inputs]: how rare each client's inputs are, alone and in a pair.

    Let v_j be the direction in which client j has the most energy relative to the typical moment, and e_ij the energy
    of client i along v_j over that of the median client. The first score is e_ii. The second is max_j min(e_ij, e_ji)
    for j != i, or, if that is larger, the largest inner product of i's whitened moment with another, which also shows
    a shared direction that is not the leading one. Each of the three is divided by its median over the clients.

    holds_class[n, c] says which classes each client holds. With it, a direction is not rare for a client if all other
    holders of one of its classes have it too. Attackers cannot fake this while each of their classes has an honest
    holder. If two holders of a class still share a score above `threshold`, it may be the target of a backdoor, and
    none of its holders is excused.
    """
    moments = input_moments(layer, seed)[0]
    floor = RIDGE / layer.shape[2]
    values, vectors = typical_moment(moments, floor)
    whitening = vectors * values.rsqrt()
    whitened = whitening.T @ moments @ whitening
    directions = normalize(_leading_vectors(whitened) @ whitening.T)
    energies = moments.flatten(1) @ (directions[:, :, None] * directions[:, None]).flatten(1).T
    overlaps = whitened.flatten(1) @ whitened.flatten(1).T
    excess = energies / (energies.median(0).values + floor)
    usual_overlaps = overlaps.median(1).values.clamp_min(1).sqrt()
    relative_overlaps = overlaps / usual_overlaps / usual_overlaps[:, None]
    scores = _three_scores(excess, relative_overlaps)
    median_scores = scores.median(0).values.clamp_min(1)
    scores = scores / median_scores

    if holds_class is not None:
        class_excess = energies / (_level_of_classes(energies, holds_class) + floor)
        class_overlaps = _level_of_classes(overlaps, holds_class)
        class_overlaps = overlaps / class_overlaps.maximum(class_overlaps.T).clamp_min(TINY)
        excused_scores = _three_scores(excess.minimum(class_excess), relative_overlaps.minimum(class_overlaps))
        excused_scores = excused_scores / median_scores
        is_in_rare_pair = excused_scores[:, 1:].amax(1) > threshold
        may_be_target = holds_class[is_in_rare_pair].sum(0) >= 2
        scores = torch.where((holds_class & may_be_target).any(1, keepdim=True), scores, excused_scores)
    return torch.stack([scores[:, 0], scores[:, 1:].amax(1)], dim=1)


def _three_scores(excess: Tensor, overlaps: Tensor) -> Tensor:
    """Return [n, 3]: each client's own excess[n, n], its largest mutual one, and its largest of overlaps[n, n]."""
    mutual_excess = torch.minimum(excess, excess.T).fill_diagonal_(0)
    other_overlaps = overlaps.clone().fill_diagonal_(0)
    return torch.stack([excess.diagonal(), mutual_excess.amax(1), other_overlaps.amax(1)], dim=1)


def _level_of_classes(values: Tensor, holds_class: Tensor) -> Tensor:
    """Return [n, m]: for each client, the largest value that all other holders of one of its classes reach, or 0.

    >>> holds_class = torch.tensor([[True, False], [True, False], [True, False], [False, True]])
    >>> _level_of_classes(torch.tensor([[5.0], [2.0], [3.0], [9.0]]), holds_class).flatten().tolist()
    [2.0, 3.0, 2.0, 0.0]
    """
    levels = torch.zeros_like(values)
    for is_holder in holds_class.T[holds_class.sum(0) >= 2]:
        of_holders = values[is_holder]
        smallest, second_smallest = of_holders.topk(2, dim=0, largest=False).values
        of_other_holders = torch.where(of_holders == smallest, second_smallest, smallest)
        levels[is_holder] = levels[is_holder].maximum(of_other_holders)
    return levels


def _leading_vectors(matrices: Tensor) -> Tensor:
    """Approximate the leading eigenvectors [n, r] of positive semi-definite matrices[n, r, r] by their 16th powers."""
    for _ in range(4):
        matrices = matrices / matrices.norm(dim=(1, 2), keepdim=True).clamp_min(TINY)
        matrices = matrices @ matrices
    return matrices[torch.arange(len(matrices)), matrices.diagonal(dim1=1, dim2=2).argmax(1)]
