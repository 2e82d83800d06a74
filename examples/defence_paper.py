"""The experiments of a paper on a new defence: a rule with a memory, and an attack that adapts to any rule.

python defence_paper.py [FOLDER]

The study compares the rule with three built-in ones on USPS, over five seeds. Its folder gets the table as paper.tex,
and each run's report shows whom the rule has trusted. See docs/howto/own-attack.md.
"""

import sys

import torch

import fedgen

CLIENTS = 20


def reputation(updates, clients, f, memory, decay=0.8):
    """Average all updates but those of the f clients with the worst reputation.

    A client loses reputation when its update is far from the median, or suspiciously close to that of another client.
    """
    distances = torch.cdist(updates, updates).fill_diagonal_(torch.inf)
    to_nearest = distances.min(1).values
    to_median = (updates - updates.median(0).values).norm(dim=1)
    is_original = (to_nearest / to_nearest.median()).clamp(max=1)
    is_typical = (to_median.median() / to_median).clamp(max=1)

    everyone = memory.setdefault("trust", torch.ones(CLIENTS))
    everyone[clients] = decay * everyone[clients] + (1 - decay) * is_original * is_typical
    trust = everyone[clients]

    excluded = torch.zeros(len(updates), dtype=torch.bool)
    excluded[trust.argsort()[:f]] = True
    return updates[~excluded].mean(0), {"excluded": excluded, "trust": trust}


def adaptive(honest, own, rule):
    """Try ever longer steps against the honest mean, and send the one that the rule lets do the most harm.

    Each attacker keeps the deviation of its own honest update, so that the attackers do not look alike.
    """
    mean = honest.mean(0)
    candidates = [own - strength * mean for strength in (0.5, 1, 2, 4, 8, 16)]
    return min(candidates, key=lambda candidate: rule(candidate) @ mean)


experiment = fedgen.Experiment(
    data={"dataset": "usps", "clients": CLIENTS, "partition": {"name": "dirichlet", "alpha": 1.0}},
    model={"name": "mlp", "hidden": [32]},
    training={"steps": 5},
    federation={"rounds": 30, "cohort": 1.0},
    aggregation={"f": 4},
    byzantine={"clients": 4},
)

if __name__ == "__main__":
    study = fedgen.sweep(
        experiment,
        out=sys.argv[1] if len(sys.argv) > 1 else "runs/defence",
        grid={
            "byzantine.attack": ["alie", adaptive],
            "aggregation.rule": ["median", "multi_krum", "flag", reputation],
        },
        seeds=5,
        metrics=["accuracy", "exclusion_recall", "false_exclusion_rate", "aggregate_seconds"],
        reference="multi_krum",
        runs_at_once=1,  # so that the runs do not affect each other's times
    )
    print(study)
    for difference in study.differences("accuracy"):
        print(difference)
