"""The mixing speed of a graph: |lambda_2|, the spectral gap and the effective number of neighbours."""

from collections.abc import Sequence
from itertools import cycle

import numpy as np

from fedgen.machine.lazy_imports import linalg, sparse
from fedgen.network.topology.graph import Matrix
from fedgen.parameters import Array

DENSE = 1_024
"""The number of peers up to which all eigenvalues are computed; larger graphs use Arnoldi iteration."""
DECAY = 0.9
"""Decay of the random walk whose variance defines the effective number of neighbours."""
EXACT, PROBES = 256, 64


def second_eigenvalue(matrix: Matrix) -> float:
    """Return |lambda_2| of W[N, N], the asymptotic contraction per round. Raises ArithmeticError if Arnoldi fails.

    A reversible W shares its eigenvalues with the symmetric sqrt(w_ij w_ji), whose largest is 1 only in that case.

    >>> round(second_eigenvalue(np.full((4, 4), 0.25)), 6)
    0.0
    """
    weights = sparse.csr_array(matrix)
    if len_of(weights) == 1:
        return 0.0
    first, second = _two_largest(weights.multiply(weights.T).sqrt(), symmetric=True)
    return second if abs(first - 1) < 1e-6 else _two_largest(weights, symmetric=False)[1]


def shrinking(matrices: Sequence[Matrix], periodic: bool = True) -> float:
    """Return the contraction per round of W_1 .. W_T: |lambda_2(W_T ... W_1)|^(1 / T) if they are periodic.

    Otherwise, and for many peers, it is measured on random vectors over the second half of the rounds.
    """
    if len(matrices) == 1:
        return second_eigenvalue(matrices[0])
    peers = len_of(matrices[0])
    if not periodic or peers > DENSE:
        return _shrunk(matrices if not periodic else [*matrices] * 4)
    walk: Array = np.eye(peers) - 1 / peers
    for matrix in matrices:
        walk = matrix @ walk
        walk -= walk.mean(0)  # remove the consensus component
    return float(np.abs(np.linalg.eigvals(walk)).max() ** (1 / len(matrices)))


def _shrunk(matrices: Sequence[Matrix]) -> float:
    numbers = np.random.default_rng(0).normal(size=(len_of(matrices[0]), PROBES))
    numbers -= numbers.mean(0)
    factors = []
    for matrix in matrices:
        before = np.linalg.norm(numbers)
        numbers = matrix @ numbers
        numbers -= numbers.mean(0)
        factors.append(float(np.linalg.norm(numbers) / before))
        if factors[-1] < 1e-12:  # it is the rounding of zero
            return 0.0
        numbers /= np.linalg.norm(numbers)
    return float(np.exp(np.log(factors[len(factors) // 2 :]).mean()))


def _two_largest(matrix: Matrix, symmetric: bool) -> tuple[float, float]:
    if len_of(matrix) <= DENSE:
        dense = matrix.toarray()
        eigenvalues = np.linalg.eigvalsh(dense) if symmetric else np.linalg.eigvals(dense)
    else:
        solver = linalg.eigsh if symmetric else linalg.eigs
        start = np.ones(len_of(matrix))
        try:
            eigenvalues = solver(matrix, k=2, which="LM", return_eigenvectors=False, v0=start, tol=1e-6)
        except linalg.ArpackNoConvergence as error:
            raise ArithmeticError("the second eigenvalue is too close to the first to be found") from error
    sizes = np.sort(np.abs(eigenvalues))
    return float(sizes[-1]), float(sizes[-2])


def effective_neighbours(mixing: Matrix | Sequence[Matrix], decay: float = DECAY) -> float:
    """Number of peers whose noise one peer averages: 1 without mixing, N for the complete mean.

    n_W = (1 / (1 - decay)) / sum_k decay^k |W^(k + 1)|_F^2 / N;  of several matrices, which the rounds have in turns,
    their product in place of the power

    Up to 256 peers exact, but for terms below 1e-6; beyond, with 64 random probes in place of the Frobenius norm.

    >>> round(effective_neighbours(np.full((4, 4), 0.25)), 4), round(effective_neighbours(np.eye(4)), 4)
    (4.0, 1.0)

    Source: T. Vogels, H. Hendrikx, M. Jaggi, Beyond spectral gap, arXiv 2206.03093 (2022), definition A.
    """
    matrices = mixing if isinstance(mixing, Sequence) else [mixing]
    peers = len_of(matrices[0])
    exact = peers <= EXACT
    walk: Array = np.eye(peers) if exact else np.random.default_rng(0).choice([-1.0, 1.0], (peers, PROBES))
    columns = peers if exact else PROBES * peers
    variance, weight = 0.0, 1.0
    for matrix in cycle(matrices):
        if weight <= 1e-6:
            break
        walk = matrix @ walk
        variance += weight * float(np.vdot(walk, walk)) / columns
        weight *= decay
    settled = weight / (1 - decay) * float(np.vdot(walk, walk)) / columns
    return 1 / (1 - decay) / (variance + settled)


def consensus_shares(matrix: Matrix, rounds: int = 200) -> Array:
    """Return float64[N], the share of each peer's model in the mean of all models after some rounds of mixing by W.

    >>> consensus_shares(np.array([[0.5, 0.5, 0], [0.25, 0.5, 0.25], [0, 0.5, 0.5]])).round(6).tolist()
    [0.25, 0.5, 0.25]
    """
    shares: Array = np.full(len_of(matrix), 1 / len_of(matrix))
    transposed = matrix.T
    for _ in range(rounds):
        shares = (shares + transposed @ shares) / 2  # which also converges if the graph is bipartite
    return shares


def len_of(matrix: Matrix) -> int:
    return int(matrix.shape[0])
