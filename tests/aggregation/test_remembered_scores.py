"""The moving averages and thresholds of the wrappers `history` and `rare_inputs`, against their definitions."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from fedgen.aggregation.history import History, anomalies, scores_of
from fedgen.aggregation.input_moments import input_moments, rarities
from fedgen.aggregation.mean import Mean
from fedgen.aggregation.rare_inputs import RareInputs
from fedgen.contracts import Context
from fedgen.parameters import Layout
from fedgen.rows import LocalRows

CLIENTS, WINDOW = 8, 3


def run_rounds(rule):
    """Yield the cohort, its updates and the rule's result in each round. Cohorts are partial and not sorted."""
    random = np.random.default_rng(0)
    memory = {}
    for _ in range(7):
        cohort = random.permutation(CLIENTS)[:6]
        rows = torch.tensor(random.normal(size=(6, 12))).float()
        context = replace(
            Context.of_rows(rows, 2), clients=torch.tensor(cohort), memory=memory, layout=Layout({"weight": (3, 4)})
        )
        result = rule.aggregate(LocalRows(rows), torch.ones(6, dtype=torch.float64), context)
        memory = result.memory
        yield cohort, rows, result


def moving_average(values):
    average = np.mean(values[:WINDOW], axis=0)
    for value in values[WINDOW:]:
        average = ((WINDOW - 1) * average + value) / WINDOW
    return average


def test_history_averages_each_clients_scores_over_its_window():
    scores = np.full((7, CLIENTS, 5), np.nan)
    previous = {}
    for round, (cohort, _, result) in enumerate(run_rounds(History(inner=Mean(), window=WINDOW, group=4))):
        sketches = result.memory["history.sketches"].double().numpy()
        predecessors = np.array([previous.get(client, np.nan * sketches[0]) for client in cohort])
        scores[round, cohort] = scores_of(sketches, predecessors, group=4)
        previous = dict(zip(cohort, sketches, strict=True))
    for (client, kind), found in np.ndenumerate(result.memory["history.scores"].numpy()):
        known = [score for score in scores[:, client, kind] if not np.isnan(score)]
        assert found == pytest.approx(moving_average(known or [0]))


@pytest.mark.parametrize(("kind", "margin"), list(enumerate([np.log(1.7), 0.25, 2 * np.log(1.7), 0.25])))
def test_a_score_is_anomalous_only_above_its_margin(kind, margin):
    scores = np.zeros((7, 5))
    scores[:, kind] = 0.3 + margin * np.array([-3, -0.2, -0.1, 0, 0.1, 0.99, 1.01])
    assert anomalies(scores, 1.7)[:, kind] == pytest.approx([0] * 6 + [1.01 / 0.2])


@pytest.mark.parametrize(
    ("threshold", "rounds", "f", "suspects"), [(2.4, 3, 3, [1, 0]), (2.5, 3, 3, [1]), (2.4, 3, 1, [1]), (2.4, 2, 3, [])]
)
def test_history_suspects_up_to_f_clients_above_its_threshold_after_three_rounds(threshold, rounds, f, suspects):
    scores = torch.zeros(7, 5, dtype=torch.float64)
    scores[:, 0] = torch.tensor([5, 8, 1, 0, -1, -2, -2])  # whose median absolute deviation is 2
    memory = {
        "history.clients": torch.arange(7),
        "history.scores": scores,
        "history.counts": torch.full((7, 5), rounds),
        "history.large": torch.zeros(7, dtype=torch.bool),
    }
    assert History(inner=Mean(), threshold=threshold).suspects(memory, Context.of_rows(scores, f)).tolist() == suspects


def test_rare_inputs_excludes_a_minority_whose_averaged_scores_exceed_their_thresholds():
    rule = RareInputs(inner=Mean(), threshold=1.05, solo_threshold=1.2, window=WINDOW)
    scores = [[np.ones(2)] for _ in range(CLIENTS)]
    for cohort, rows, result in run_rounds(rule):
        for client, score in zip(cohort, rarities(rows.view(6, 3, 4), seed=0).numpy(), strict=True):
            scores[client].append(score)
        rarity = np.array([max(moving_average(scores[client]) / [1.2, 1.05]) for client in cohort])
        np.testing.assert_allclose(result.diagnostics.by_row["rarity"], rarity, rtol=1e-5)
        third_largest = np.sort(rarity)[-3]
        torch.testing.assert_close(result.aggregate, rows[rarity <= max(1, third_largest)].mean(0))


def test_input_moments_level_the_rows_of_a_layer():
    (moment,), _ = input_moments(torch.tensor([[[3.0, 0.0], [0.0, -1.0]]]), seed=0)
    energies = np.square([3 / (3 + 0.3 * 2), 1 / (1 + 0.3 * 2)])
    np.testing.assert_allclose(moment, np.diag(energies / energies.sum()), rtol=1e-5)
