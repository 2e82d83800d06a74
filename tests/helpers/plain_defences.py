"""Plain implementations of FLAME, the robust learning rate, AlignIns, SignGuard and FLDetector, on whole rows."""

import numpy as np
import torch

from fedgen.streams import Streams


def clipped_mean(rows, kept, bound):
    return sum((rows[i] * min(1, bound / np.linalg.norm(rows[i])) for i in kept), 0 * rows[0]) / max(1, len(kept))


def flame(rows, f, model=0.0, noise=0.001):
    from sklearn.cluster import HDBSCAN
    from sklearn.metrics.pairwise import cosine_distances

    clusters = HDBSCAN(len(rows) // 2 + 1, min_samples=1, metric="precomputed", allow_single_cluster=True, copy=True)
    kept = np.flatnonzero(clusters.fit(cosine_distances(rows + model)).labels_ == 0)
    bound = np.median(np.linalg.norm(rows, axis=1))
    normal = Streams(0).normal("flame", 0, torch.tensor([0]), rows.shape[1])[0].double().numpy()
    return clipped_mean(rows, kept, bound) + noise * bound * normal


def robust_lr(rows, f, threshold=None):
    threshold = threshold or f + 1
    return np.array([column.mean() * (1 if abs(np.sign(column).sum()) >= threshold else -1) for column in rows.T])


def alignins(rows, f, model=None, top=0.3, cosine_radius=1.0, sign_radius=1.0):
    majority = np.sign(np.sign(rows).sum(0))
    tops = np.argsort(-np.abs(rows))[:, : max(1, int(top * rows.shape[1]))]
    mpsa = np.array([np.mean(np.sign(row[at]) == majority[at]) for row, at in zip(rows, tops, strict=True)])
    norms = np.linalg.norm(rows, axis=1)
    tda = 0 * norms if model is None else rows @ model / norms / np.linalg.norm(model)
    radii = (tda, cosine_radius), (mpsa, sign_radius)
    kept = [i for i in range(len(rows)) if all(abs(x[i] - np.median(x)) <= r * x.std() + 1e-12 for x, r in radii)]
    return clipped_mean(rows, kept, sorted(norms[kept])[(len(kept) - 1) // 2] if kept else 0)


def signguard(rows, f, lower=0.1, upper=3.0, share=0.1):
    from sklearn.cluster import MeanShift, estimate_bandwidth

    norms = np.linalg.norm(rows, axis=1)
    kept = np.flatnonzero((norms >= lower * np.median(norms)) & (norms <= upper * np.median(norms)))
    if len(rows) >= 4:
        width = max(1, int(share * rows.shape[1]))
        first = Streams(0).seed_for("signguard") % (rows.shape[1] - width + 1)
        signs = np.sign(rows[:, first : first + width])
        counts = np.stack([(signs == sign).sum(1) for sign in (1, 0, -1)], axis=1)
        features = counts / np.maximum(counts.max(0), 1)
        bandwidth = estimate_bandwidth(features, quantile=0.5) + 1e-12
        labels = MeanShift(bandwidth=bandwidth, cluster_all=False).fit(features).labels_
        kept = [i for i in kept if labels[i] == np.bincount(labels[labels >= 0]).argmax()]
    return clipped_mean(rows, kept, np.median(norms))


def bfgs(steps, changes):
    """The dense Hessian, by one BFGS update after another."""
    hessian = np.eye(len(steps[0])) * (changes[-1] @ steps[-1]) / (steps[-1] @ steps[-1])
    for s, y in zip(steps, changes, strict=True):
        hessian = hessian - np.outer(hessian @ s, hessian @ s) / (s @ hessian @ s) + np.outer(y, y) / (y @ s)
    return hessian


def two_means(values):
    """(the sum of squares within the clusters, the members of the upper one), by trying every threshold."""
    splits = [values > limit for limit in sorted(values)[:-1]]
    costs = [sum(part.var() * len(part) for part in (values[upper], values[~upper])) for upper in splits]
    return min(costs), splits[int(np.argmin(costs))]


def fldetector(models, rounds, window, start):
    """Yield the aggregate and the removed clients of every round; rounds[t] are the updates from models[t]."""
    aggregates, distances, removed = [], [], np.zeros(len(rounds[0]), bool)
    for t, rows in enumerate(rounds):
        if t >= start and not removed.any():
            hessian = bfgs(np.diff(models[:t], axis=0)[-window:], np.diff(aggregates, axis=0)[-window:])
            errors = np.linalg.norm(rounds[t - 1] + hessian @ (models[t] - models[t - 1]) - rows, axis=1)
            distances.append(errors / errors.sum())
            if len(distances) >= window:
                scores = np.mean(distances[-window:], axis=0)
                scores = (scores - scores.min()) / np.ptp(scores)
                uniform = Streams(0).uniform("fldetector", t, torch.arange(20), len(rows)).double().numpy()
                logs = np.log([[x.var() * len(x), two_means(x)[0]] for x in (scores, *uniform)])
                gaps = logs[1:].mean(0) - logs[0]
                if gaps[0] - gaps[1] + np.sqrt(21 / 20) * logs[1:, 1].std() < 0:
                    removed = two_means(scores)[1]
        aggregates.append(np.median(rows[~removed], axis=0))
        yield aggregates[-1], removed
