"""Exports and drafted schemas name no category of fewer than five rows, and earlier runs keep their features."""

import json
import warnings

import forked
import pytest

import fedgen
from fedgen.data.preparation import read_labelled
from fedgen.plugins.sites.server.agreement import for_sites, offer_of, own_samples
from fedgen.plugins.sites.server.sites_file import SitesFile, SitesKeys
from fedgen.plugins.tables.drafting.draft import draft_schema
from fedgen.plugins.tables.table_source import OwnTable
from fedgen.plugins.tables.unknown_categories import hash_of

DIAGNOSES = ["zoster"] + ["yaws"] * 4 + ["gout"] * 5 + ["cold", "flu"] * 45


def write(path, **columns):
    rows = len(next(iter(columns.values())))
    columns |= {"age": [18, 93] + [20 + 7 * row % 50 for row in range(rows - 2)]}
    columns.setdefault("ill", ["yes" if row % 3 else "no" for row in range(rows)])
    path.write_text("\n".join(",".join(map(str, row)) for row in [columns, *zip(*columns.values(), strict=True)]))
    return path


def load(path, **settings):
    dataset = OwnTable(path=str(path), label="ill", **settings).load(path.parent)
    return {column.name: column.categories for column in dataset.schema.columns}


def train(table, out, weights=None, **settings):
    experiment = fedgen.Experiment(
        data={
            "dataset": {"name": "table", "path": str(table), "label": "ill", **settings},
            "clients": 2,
            "partition": "iid",
        },
        model={"name": "logistic", **({"weights": str(weights)} if weights else {})},
        federation={"rounds": 1},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    return fedgen.run(experiment, out).folder


def categories_of(run):
    return json.loads((run / "columns.json").read_text())["columns"][0]["categories"]


def export(run, out):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fedgen.export(run, out)
    return [str(each.message) for each in caught if "rare categories" in str(each.message)]


@pytest.mark.parametrize("test", [0.2, 0.6])
def test_rare_categories_become_one_whatever_the_split(test, tmp_path):
    table = write(tmp_path / "a.csv", diagnosis=DIAGNOSES)
    assert load(table, test=test)["diagnosis"] == ("cold", "flu", "gout", "other")


def test_a_note_names_the_merged_column_and_no_value(tmp_path):
    table = write(tmp_path / "a.csv", diagnosis=DIAGNOSES)
    (note,) = OwnTable(path=table.name, label="ill").load(tmp_path).remarks
    assert note.startswith("a.csv: the rare categories of 'diagnosis' become 'other'")
    assert "zoster" not in note


def test_classes_missing_values_and_an_existing_other_stay(tmp_path):
    table = write(tmp_path / "a.csv", ward=["x", "?"] + ["Other", "day"] * 49, ill=[*DIAGNOSES[1:], "flu"])
    columns = load(table, missing="category")
    assert {*columns["ward"]} == {"Other", "day", "?"}
    assert "yaws" in columns["ill"]
    assert "yaws" in draft_schema(table, "ill").columns["ill"][0]["categories"]


def test_a_schema_keeps_what_it_declares(tmp_path):
    table, schema = write(tmp_path / "a.csv", diagnosis=DIAGNOSES), tmp_path / "a.toml"
    schema.write_text(str(draft_schema(table)).replace('"gout"', '"gout", "zoster"'))
    assert "zoster" in load(table, schema=str(schema))["diagnosis"]


def test_a_draft_names_no_rare_value_and_reads_its_table(tmp_path):
    diagnoses = DIAGNOSES + ["cold", "flu"] * 100
    table = write(
        tmp_path / "a.csv",
        diagnosis=diagnoses,
        drug=[f"anti{name}" for name in diagnoses],
        dose=[{"zoster": 137, "yaws": 137, "gout": 20, "cold": 30, "flu": 40}[name] for name in diagnoses],
        family=[f"Smith{chr(97 + row % 10)}{chr(97 + row // 10 % 10)}" for row in range(300)],
    )
    schema = tmp_path / "a.toml"
    schema.write_text(draft := str(draft_schema(table)))
    assert not any(name in draft for name in ("zoster", "yaws", "Smith"))
    assert load(table, schema=str(schema))["diagnosis"] == ("cold", "flu", "gout", "other")


@pytest.mark.ci
def test_an_export_names_no_rare_value_and_predicts_its_rows(tmp_path):
    table = write(tmp_path / "a.csv", diagnosis=DIAGNOSES)
    run, out = train(table, tmp_path / "run"), tmp_path / "export"
    assert not export(run, out)
    contents = b"".join(file.read_bytes() for file in out.rglob("*") if file.is_file())
    assert b"zoster" not in contents
    assert b"yaws" not in contents
    assert '{"diagnosis": "other", "age": 50}' in (out / "README.md").read_text()
    rows = [{"diagnosis": name, "age": 30} for name in ("zoster", "other", "flu")]
    with pytest.warns(UserWarning, match="'diagnosis': 1 of 3 cells"):
        zoster, other, flu = fedgen.predict(out, rows).probabilities.tolist()
    assert not any(hash_of(name).encode() in contents for name in ("zoster", "yaws"))
    assert hash_of("zoster") in (run / "merged_categories.json").read_text()
    assert zoster == other != flu

    # More rows of a merged category do not change the features of these weights.
    larger = write(tmp_path / "b.csv", diagnosis=DIAGNOSES + ["yaws"] * 9)
    assert categories_of(train(larger, tmp_path / "next", out)) == ["cold", "flu", "gout", "other"]


@pytest.mark.ci
def test_an_earlier_run_and_its_successors_keep_their_features_and_warn(tmp_path):
    table = write(tmp_path / "a.csv", diagnosis=DIAGNOSES)
    earlier = train(table, tmp_path / "earlier", reading=6)
    for run in (earlier, train(table, tmp_path / "next", earlier)):
        assert categories_of(run) == ["cold", "flu", "gout", "yaws", "zoster"]
        (warning,) = export(run, out := tmp_path / f"export-{run.name}")
        assert "names rare categories of 'diagnosis'" in warning
        assert '"diagnosis": "gout"' in (out / "README.md").read_text()
    assert categories_of(train(table, tmp_path / "fresh")) == ["cold", "flu", "gout", "other"]

    table.unlink()
    assert "may name rare categories" in export(earlier, tmp_path / "without-table")[0]


def test_an_earlier_run_without_rare_categories_gets_no_warning(tmp_path):
    run = train(write(tmp_path / "a.csv", diagnosis=DIAGNOSES[5:]), tmp_path / "run", reading=6)
    assert not export(run, tmp_path / "export")


def test_the_comments_of_a_draft_quote_no_cell(tmp_path):
    dose = ["ask Dr Okafor", *range(99)]
    pressure = [f"{117 + row}/{61 + row}" for row in range(100)]
    text = str(draft_schema(write(tmp_path / "a.csv", dose=dose, pressure=pressure), "ill"))
    assert "not numbers" in text
    assert "two numbers in a cell" in text
    assert "Okafor" not in text
    assert "117/61" not in text


def test_a_reports_overview_has_no_median_as_that_is_a_cell(tmp_path):
    table = write(tmp_path / "a.csv", income=["", *[31_417] * 60, *range(100, 139)])
    dataset = OwnTable(path=str(table), label="ill", missing="median").load(tmp_path)
    assert "median, 31417" in dataset.overview[0].becomes
    assert dataset.coarse_overview[0].becomes.endswith("imputed with the median")


def test_a_column_of_only_rare_categories_is_left_out(tmp_path):
    table = write(tmp_path / "a.csv", family=[f"Smith{chr(97 + row // 4)}" for row in range(100)])
    run = train(table, tmp_path / "run")
    family = json.loads((run / "columns.json").read_text())["columns"][0]
    assert (family["role"], family["why"]) == ("left out", "only rare categories")
    assert len(fedgen.predict(run, table).probabilities) == 100
    assert load(table, ignore=["age"])["family"] == ("other",), "a run needs a feature"


def test_a_column_in_categorical_and_keep_keeps_its_categories_and_exports_warn(tmp_path):
    table = write(tmp_path / "a.csv", diagnosis=DIAGNOSES, ward=["icu"] + ["day", "night", "day"] * 33)
    run = train(table, tmp_path / "run", categorical=["Diagnosis", "ward"], keep=["diagnosis"])
    assert categories_of(run) == ["cold", "flu", "gout", "yaws", "zoster"]
    (warning,) = export(run, tmp_path / "export")
    assert "of 'diagnosis', " in warning
    assert "data.dataset.keep" in warning
    assert "icu" not in (tmp_path / "export" / "preparation.json").read_text()
    assert "yaws" not in load(table, categorical=["diagnosis"], keep=["diagnosis"], reading=7)["diagnosis"]


@pytest.mark.parametrize("setting", ["categorical", "keep"])
def test_a_named_column_of_which_nothing_would_remain_is_refused(setting, tmp_path):
    table = write(tmp_path / "a.csv", family=[f"Smith{chr(97 + row // 4)}" for row in range(100)])
    with pytest.raises(fedgen.SettingError, match=r"'family'.*both categorical and keep"):
        load(table, **{setting: ["family"]})
    assert len(load(table, categorical=["family"], keep=["family"])["family"]) == 25
    assert load(table, **{setting: ["family"]}, reading=7)["family"] == ("other",)


def test_the_samples_of_a_server_are_not_merged_unless_its_run_began_so(tmp_path):
    table = {"name": "table", "path": str(write(tmp_path / "a.csv", diagnosis=DIAGNOSES)), "label": "ill"}
    file = SitesFile(tmp_path / "sites.toml", SitesKeys(names=["a", "b"], test=table))
    experiment = for_sites(fedgen.Experiment(model={"name": "logistic"}), file)
    offer = offer_of(experiment, own_samples(experiment, file))
    assert offer.columns["columns"][0]["categories"] == ["cold", "flu", "gout", "yaws", "zoster"]
    assert offer_of(experiment, own_samples(experiment, file, offer)) == offer
    with pytest.raises(fedgen.SettingError, match="'grippe'"):
        read_labelled(offer.reading, write(tmp_path / "b.csv", diagnosis=["grippe", *DIAGNOSES]), tmp_path)

    merged = offer_of(experiment, OwnTable(path=table["path"], label="ill").load(tmp_path))
    del merged.preparation["intake"]["columns"][0]["rare_share"]  # as 0.10 has stored it
    assert offer_of(experiment, own_samples(experiment, file, merged)).reading.intake == merged.reading.intake


def test_sites_refuse_another_coding_under_the_weights_of_a_run_that_counted_no_rare_rows(tmp_path):
    run = train(write(tmp_path / "a.csv", diagnosis=DIAGNOSES), tmp_path / "run")
    preparation = json.loads((run / "preparation.json").read_text())
    del preparation["intake"]["columns"][0]["rare_share"]  # as 0.10 has stored it
    (run / "preparation.json").write_text(json.dumps(preparation))
    table = {"name": "table", "path": str(tmp_path / "a.csv"), "label": "ill"}
    file = SitesFile(tmp_path / "sites.toml", SitesKeys(names=["a", "b"], test=table))
    experiment = for_sites(fedgen.Experiment(model={"name": "logistic", "weights": str(run)}), file)
    offer = offer_of(experiment, own_samples(experiment, file))
    read_labelled(offer.reading, tmp_path / "a.csv", tmp_path)
    with pytest.raises(fedgen.SettingError, match="'grippe'"):
        read_labelled(offer.reading, write(tmp_path / "b.csv", diagnosis=["grippe", "cold"] * 50), tmp_path)


@pytest.mark.release
def test_the_command_prints_the_warning_without_a_place_in_the_source(tmp_path):
    run = train(write(tmp_path / "a.csv", diagnosis=DIAGNOSES), tmp_path / "run", reading=6)
    done = forked.command(tmp_path, "export", run, "--out", "export")
    assert done.returncode == 0, done.stderr
    (line,) = done.stderr.splitlines()
    assert line.startswith("warning: the export names rare categories of 'diagnosis'")


@pytest.mark.ci
@pytest.mark.parametrize(("reading", "rare"), [(8, []), (7, ["yaws", "zoster"])])
def test_an_encoded_table_is_merged_and_exported_like_a_plain_one(reading, rare, tmp_path):
    path = write(tmp_path / "a.csv", diagnosis=DIAGNOSES, ward=["day", "night"] * 50)
    table = {"name": "table", "path": str(path), "label": "ill"}
    dataset = {"name": "encoded", "encoder": "torch.nn:Tanh", "dataset": table, "reading": reading}
    experiment = fedgen.Experiment(
        data={"dataset": dataset, "clients": 2, "partition": "iid"},
        federation={"rounds": 1},
        runtime={"backend": "serial", "data_dir": str(tmp_path)},
        tracking={"report": False},
    )
    warned = export(fedgen.run(experiment, tmp_path / "run").folder, out := tmp_path / "export")
    assert [name for name in ("yaws", "zoster") if name in (out / "preparation.json").read_text()] == rare
    assert [each.split(",")[0] for each in warned] == ["the export names rare categories of 'diagnosis'"] * bool(rare)
    assert f'[{{"diagnosis": "{"gout" if rare else "other"}", "ward": "night"' in (out / "README.md").read_text()


@pytest.mark.parametrize(("missing", "others"), [("median", 31_417), ("mean", "")])
def test_a_report_has_no_imputed_value_that_is_a_cell(missing, others, tmp_path):
    table = write(tmp_path / "a.csv", income=["", *[31_417] * 4, *[others] * 95])
    run = train(table, tmp_path / "run", missing=missing)
    assert f"filled with the {missing}" in (run / "events.jsonl").read_text()
    overview = json.loads((run / "columns.json").read_text())["overview"]
    assert "31417" not in (run / "events.jsonl").read_text() + str(overview)
