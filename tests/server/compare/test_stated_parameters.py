"""Tables and figures say what was run: variants, written parameters, the attack's strength and the partition."""

from dataclasses import replace
from itertools import product

import pytest
from labelled_runs import run_of
from messages import missing

import fedgen
from fedgen.server.compare.labels import Labels
from fedgen.server.compare.paper_table import as_paper_table
from fedgen.server.compare.plots.figures import figures
from fedgen.server.compare.runs import with_settings
from fedgen.server.compare.table import table_of
from fedgen.server.compare.table_formats import as_csv, as_text
from fedgen.server.drawing.canvas import TextLine
from fedgen.server.drawing.chart import COLUMN

WEIGHTED = {"name": "flag", "form": "weighted"}


def run_with(place, **tables):
    config = fedgen.Experiment(**tables).model_dump(mode="json", exclude_none=True)
    return replace(run_of(place, {}), config=config)


def table_with(*cases):
    return table_of(with_settings([run_with(place, **tables) for place, tables in enumerate(cases)]))


def rules(*choices, **tables):
    return [{"aggregation": {"rule": rule}, **tables} for rule in choices]


def names_in(table):
    return [", ".join(row.names) for row in table.rows]


def test_a_label_has_the_variant_and_the_changed_parameters_but_files_keep_theirs():
    table = table_with(*rules("mean", WEIGHTED, {"name": "geometric_median", "iterations": 7}))
    assert names_in(table) == ["mean", "Flag variant (form weighted)", "geometric median (iterations 7)"]
    assert [line.split(",")[0] for line in as_csv(table).splitlines()[1:]] == ["mean", "flag", "geometric_median"]


def test_a_published_form_is_no_variant():
    assert names_in(table_with(*rules("mean", {"name": "flag", "form": "paper"})))[1] == "Flag (form paper)"
    assert names_in(table_with(*rules("mean", "flag")))[1] == "Flag"
    published = {"name": "ggeur", "mode": "paper", "start": "none"}
    table = table_with({}, {"training": {"wrappers": [published]}}, {"training": {"wrappers": ["ggeur"]}})
    assert names_in(table)[1:] == ["GGEUR (mode paper, start none)", "GGEUR variant (mode centred)"]


def test_a_column_of_a_parameter_marks_the_variant_and_the_caption_names_its_rule():
    table = table_with(*rules("flag", WEIGHTED))
    assert names_in(table) == ["unit", "weighted (variant)"]
    assert "Rule: Flag." in as_paper_table(table)


def test_fedsyn_from_gaussians_is_a_variant():
    model = {"networks": "gaussian_residual"}
    table = table_with(*({"training": {"method": name}, "model": model} for name in ("fedsyn", "servergen")))
    assert table.rows[0].names[0] == "FedSyn variant (networks gaussian_residual)"


def test_fedsyn_with_replay_is_a_variant():
    methods = {"name": "fedsyn", "replay": 3.0}, "servergen"
    table = table_with(*({"training": {"method": method}, "model": {"networks": "mlp"}} for method in methods))
    assert table.rows[0].names[0].startswith("FedSyn variant (replay 3")
    table = table_with(*({"training": {"method": {"name": "fedsyn", "replay": weight}}} for weight in (0.0, 3.0)))
    assert ["variant" in name for name in names_in(table)] == [False, True]


@pytest.mark.parametrize("write", [as_paper_table, as_text])
def test_components_that_all_rows_share_are_stated(write):
    byzantine = {"clients": 2, "attack": {"name": "label_flip", "source": 3, "target": 8}}
    shared = {"byzantine": byzantine, "aggregation": {"rule": WEIGHTED}}
    text = write(table_with(*({"training": {"batch_size": size}, **shared} for size in (8, 16))))
    assert not missing(text, "Rule: Flag variant (form weighted).", "Attack: label flip (source 3, target 8).")


def test_the_caption_has_default_strengths_and_the_alpha_of_each_partition():
    cases = product(["sign_flip", "gaussian"], ["iid", "dirichlet"])
    table = table_with(*({"byzantine": {"clients": 2, "attack": a}, "data": {"partition": p}} for a, p in cases))
    caption = next(line for line in as_paper_table(table).splitlines() if line.startswith(r"\caption"))
    assert not missing(caption, "sign flip (scale 1)", r"IID and Dirichlet ($\alpha$ 0.3)")


@pytest.mark.parametrize(("attack", "strength"), [("augmented", "noise 0.1"), ("constrained_backdoor", "radius 1")])
def test_an_attacks_noise_and_radius_are_strengths(attack, strength):
    table = table_with(*rules("mean", "median", byzantine={"clients": 2, "attack": attack}))
    assert strength in as_paper_table(table)


def test_the_caption_has_what_the_names_of_a_study_hide():
    runs = [run_with(place, **tables) for place, tables in enumerate(rules("mean", WEIGHTED))]
    renamed = [replace(run, study_labels=Labels({"rule.values.flag": "Ours"})) for run in runs]
    labelled = [
        replace(run, config={**run.config, "experiment": {"label": name}})
        for run, name in zip(runs, ("A", "Ours"), strict=True)
    ]
    for each in (renamed, labelled):
        text = as_paper_table(table_of(with_settings(each)))
        assert not missing(text, "\nOurs &", "the rule is Flag variant (form weighted)")


def test_a_value_that_the_run_has_derived_is_not_stated():
    runs = [run_with(0), run_with(1, training={"method": {"name": "spsa", "eps": 0.001, "samples": 4}})]
    runs[1] = replace(runs[1], written={"training": {"method": {"name": "spsa", "eps": "auto", "samples": 4}}})
    assert table_of(with_settings(runs)).rows[1].runs[0].names["training.method"] == "SPSA (samples 4)"


def test_several_attacks_are_named_panels_of_one_column_with_trained_rounds():
    attacks = ["none", {"name": "sign_flip", "scale": 4.0}, "ipm"]
    table = table_with(
        *(case for each in attacks for case in rules("mean", "median", byzantine={"clients": 2, "attack": each}))
    )
    (chart,) = [chart for chart in figures(table, []) if "-curves-" in chart.name]
    texts = [shape.words for shape in chart.on_paper.shapes if isinstance(shape, TextLine)]
    assert chart.on_paper.width == COLUMN
    assert not missing(texts, "no attack", "sign flip (scale 4)", "IPM")
    # The runs have logged the rounds 0 and 1. All panels have the same marks.
    panels = " ".join(texts).split("round")
    assert all(panel.split()[-2:] == ["1", "2"] for panel in panels[:-1])
    assert texts.count("4") == len(attacks)
