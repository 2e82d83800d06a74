"""A study's table says only what is true of its rows, and can be shared as it is."""

import re
from dataclasses import replace
from itertools import product

import pytest
from labelled_runs import run_of

from fedgen.basics.notes import Topic
from fedgen.server.compare.paper_table import as_paper_table
from fedgen.server.compare.runs import with_settings
from fedgen.server.compare.selection.choose import choice_of
from fedgen.server.compare.table import estimate, table_of
from fedgen.server.compare.table_formats import FORMATS, format_estimate, runs_as_csv


def paper(runs, **options):
    return as_paper_table(table_of(with_settings(runs), **options))


def line_of(text, start):
    return next(line for line in text.splitlines() if line.startswith(start))


def labelled(label, place, seed=0, **tables):
    run = run_of(place, tables.pop("training", {}), seed, **tables)
    return replace(run, config={**run.config, "experiment": {"seed": seed, "label": label}})


def test_a_cell_with_a_diverged_run_is_not_ranked_and_counts_them():
    runs = [
        labelled(name, place + seed, seed) for name, place in (("a", 50), ("b", 40), ("wild", 60)) for seed in range(3)
    ]
    runs[-1] = replace(runs[-1], warnings=(Topic.DIVERGED.warning("it has diverged"),))
    text = paper(runs)
    assert line_of(text, "wild") == r"wild & diverged (1 of 3) \\"
    assert r"\textbf" in line_of(text, "a &")
    assert "missing seeds" not in text


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ([0.663, 0.6639, 0.6648], "0.6639 ± 0.0009"),
        ([110.0, 120.0, 130.0], "120.0 ± 10.0"),
        ([-1.0, 0.0, 1.0], "0.000 ± 1.000"),
        ([0.0, 0.0], "0.000 ± 0.000"),
        ([1e14, 2e14, 3e14], "2.000e+14 ± 1.000e+14"),
    ],
)
def test_a_mean_and_its_deviation_have_the_same_decimals(values, text):
    assert format_estimate("loss", estimate(values, "deviation")) == text


def test_the_caption_counts_the_rows_without_attackers():
    attacked = {"byzantine": {"clients": 1, "attack": {"name": "sign_flip"}}}
    assert "0 or 1 attacker." in paper([labelled("honest", 50), labelled("attacked", 40, **attacked)])
    assert "0 or" not in paper([labelled("a", 50, **attacked), labelled("b", 40, **attacked)])


def test_the_caption_ties_f_to_the_rule_and_not_to_its_tuned_rate():
    runs = []
    for place, (rule, attack, lr) in enumerate(product(["mean", "median"], ["alie", "ipm"], [0.05, 0.2])):
        tables = {"aggregation": {"rule": {"name": rule}, "f": 2 * (rule == "median")}}
        tables["byzantine"] = {"clients": 2, "attack": {"name": attack}}
        run = run_of(place + 50 * ((rule == "median") == (lr == 0.05)), {"optimizer": {"lr": lr}}, **tables)
        runs.append(replace(run, automatic=frozenset({"aggregation.f"})))
    text = as_paper_table(table_of(choice_of(with_settings(runs), "validation_accuracy", ["training.optimizer.lr"])))
    assert re.search(r"In the runs with [\w ]*median, f = 2", text)


def test_the_caption_says_which_rows_share_weights_and_that_some_have_fewer_seeds():
    runs = [labelled("a", 50, 0), labelled("a", 51, 1), labelled("b", 40, 0)]
    runs[:2] = [replace(run, initial_weights="same") for run in runs[:2]]
    text = paper(runs)
    assert "over up to 2 seeds" in text
    assert re.search(r"In 1 of 2 rows \(.*a\) seeds share", text)


def test_a_pooled_baseline_has_a_number_beside_local_training():
    local = labelled("local", 49, training={"method": {"name": "local"}})
    local = replace(local, metrics={**local.metrics, "client_accuracy": 0.86})
    text = paper([local, labelled("pooled", 90)])
    assert line_of(text, "local") == r"local & 86.00 & 49.00 \\"
    assert line_of(text, "pooled") == r"pooled & - & \textbf{90.00} \\"


@pytest.mark.parametrize(
    ("message", "kept"),
    [
        ("a.csv, line 9: column 'x' has 'secret', and numbers\nb.csv, line 2: column 'y' has 'secret'", "column 'x'"),
        ("a.csv, line 9: the byte 0xfc after 'secret' is not UTF-8; save it as UTF-8", "a.csv, line 9"),
        ("a.csv, line 0, looks like the rows below it (secret, 3); expected names", "a.csv, line 0"),
        ("a.csv has no column 'age'; choose from secret, 3", "no column 'age'"),
        ("data.dataset: column 'ward' is 'secret' in 20 of 40 test rows", "column 'ward'"),
        ("a.csv, column 'y': test samples have the label 'secret'", "column 'y'"),
        ("data.dataset 'm:load' could not be loaded (ValueError: bad cell secret)", "(ValueError: ...)"),
        ("client 0: fit.py:3: ValueError: bad row secret", "fit.py:3: ValueError"),
        ("client 0: RuntimeError: no room for secret", "RuntimeError: ..."),
        ("client 0 failed: fit.py:3: BadRow: secret", "fit.py:3: BadRow: ..."),
        ("a.csv has no column 'secret', which b.csv has; give both the same columns", "a.csv has no column"),
        ("round 3: client 2 raised KeyError: 'secret'", "KeyError"),
        ("aggregation.rule 'krum' needs 5 clients", "aggregation.rule 'krum' needs 5 clients"),
    ],
)
def test_no_format_quotes_a_cell_from_an_error(message, kept):
    refused = replace(labelled("b", 0), state="refused", message=message, metrics={}, points={})
    table = table_of(with_settings([labelled("a", 50), refused]))
    assert kept in runs_as_csv(table)
    assert not any("secret" in write(table) for write in (*FORMATS.values(), runs_as_csv, as_paper_table))
