"""With sites, the default scaling of a table is that of the data, as sites get it with the way to read their files."""

import json

import numpy as np
import pytest
import sites
from site_runs import experiment, joined, played  # noqa: F401
from stored_faults import faults_of

import fedgen
from fedgen.federation.data.standardising import resolve_standardising
from fedgen.federation.defaults import resolve_auto
from fedgen.plugins.sites.export import export_own_model
from fedgen.plugins.sites.server import agreement
from fedgen.plugins.sites.server.sites_file import SitesFile, SitesKeys
from fedgen.settings.experiment import with_values

REGRESSION = {"model": {"loss": "mse", "metrics": ["r_squared"]}}
UNSCALED = {"standardise": False, "standardise_targets": False}


@pytest.fixture
def train(joined, tmp_path):
    """train(name, **tables) runs three sites whose columns and prices are far from size 1."""

    def train(name, validation=False, allow=None, **tables):
        folder, random = tmp_path / name, np.random.default_rng(0)
        for site in (*sites.NAMES, "test"):
            x = random.normal(size=(100, 2))
            y = 5000 + 1000 * x.sum(1) if "loss" in tables.get("model", {}) else (x.sum(1) > 0).astype(int)
            rows = (f"{50 + 15 * age:.2f},{3e4 + 1e4 * pay:.2f},{out}\n" for (age, pay), out in zip(x, y, strict=True))
            sites.write(folder / f"{site}.csv", "age,pay,outcome\n" + "".join(rows))
        file = sites.sites_file(folder)
        sites.write(file, file.read_text().replace('test = "digits"', 'test = { name = "table", path = "test.csv" }'))
        if validation:  # the older half of the test samples
            header, *rows = (folder / "test.csv").read_text().splitlines(keepends=True)
            sites.write(folder / "older.csv", "".join([header, *sorted(rows)[50:]]))
            sites.write(file, file.read_text() + 'validation = { name = "table", path = "older.csv" }\n')
        train.sites = {site: sites.site(folder, site, allow, data=f"{site}.csv") for site in sites.NAMES}
        joined(sites.MemoryTransport(train.sites))
        return played(experiment(**{"training": {"steps": 20}, **tables}), folder, file)

    return train


def forget_correction(folder, name):
    environment = json.loads((folder / "environment.json").read_text())
    environment["corrections"].remove(name)
    (folder / "environment.json").write_text(json.dumps(environment))


@pytest.mark.ci
def test_the_default_equals_a_written_scaling(train, tmp_path):
    result = train("default")
    assert result.metrics["accuracy"] > 0.9
    own = export_own_model(train.sites["bern"], tmp_path / "own")
    assert json.loads((own / "preparation.json").read_text())["scaling"]
    assert result.sha256 == train("written", data={"standardise": True}).sha256


@pytest.mark.ci
@pytest.mark.parametrize("tables", [{}, REGRESSION], ids=["classes", "numbers"])
def test_a_run_with_the_default_resumes(train, tables):
    resumed = fedgen.resume(train("short", **tables).folder, rounds=5)
    assert resumed.sha256 == train("long", federation={"rounds": 5}, **tables).sha256
    assert resumed.metrics["r_squared" if tables else "accuracy"] > 0.9


@pytest.mark.ci
def test_secure_sums_have_no_default_scaling(train):
    folder = train("secure", privacy={"sums": "secure"}).folder
    preparation = json.loads((folder / "preparation.json").read_text())
    assert (preparation["scaling"], preparation.get("model_scaling")) == (None, None)


@pytest.mark.ci
@pytest.mark.parametrize("tables", [{}, REGRESSION], ids=["classes", "numbers"])
def test_a_run_of_0_10_resumes_with_the_scaling_that_its_settings_omit(train, tables, monkeypatch):
    with monkeypatch.context() as release:
        release.setattr(resolve_auto, "resolve_standardising", lambda *_: UNSCALED)
        folder = train("short", **tables).folder
    assert fedgen.resume(folder, rounds=5).sha256 == train("long", federation={"rounds": 5}, **tables).sha256


@pytest.mark.ci
@pytest.mark.parametrize("tables", [{}, REGRESSION], ids=["classes", "numbers"])
def test_only_an_earlier_regression_has_the_fault_of_unscaled_targets(train, tables):
    folder = train("earlier", **tables).folder
    assert faults_of(folder) == []
    forget_correction(folder, "targets_at_sites")
    assert len(faults_of(folder)) == bool(tables)


@pytest.mark.ci
def test_validation_samples_get_the_scaling_of_the_test_samples(train):
    folder = train("validated", validation=True).folder
    assert fedgen.resume(folder, rounds=4).metrics["validation_accuracy"] > 0.9


@pytest.mark.ci
def test_an_earlier_run_keeps_its_validation_samples(train, monkeypatch):
    with monkeypatch.context() as release:
        release.setattr(agreement, "_scaled_like", lambda dataset, other: dataset)
        folder = train("earlier", validation=True).folder
    forget_correction(folder, "validation_at_sites")
    assert fedgen.resume(folder, rounds=4).metrics["validation_accuracy"] < 0.9
    (fault,) = faults_of(folder)
    assert "validation samples" in fault


def write_tables(folder, deviations):
    """Write the server's tables, whose columns have these {file: standard deviation}, and return its file."""
    random = np.random.default_rng(0)
    for name, deviation in deviations.items():
        x = random.normal(size=(100, 2))
        x = deviation * (x - x.mean(0)) / x.std(0)
        rows = (f"{age:.3f},{pay:.3f},{int(age + pay > 0)}\n" for age, pay in x)
        sites.write(folder / f"{name}.csv", "age,pay,outcome\n" + "".join(rows))
    tables = {name: {"name": "table", "path": f"{name}.csv"} for name in deviations}
    return SitesFile(folder / "sites.toml", SitesKeys.model_validate({"names": [*sites.NAMES], **tables}))


OTHER_DECISIONS = [("default", 1.5, 2.5), ("default", 2.5, 1.5), ("auto", 30, 3), ("auto", 3, 30)]


@pytest.mark.parametrize(("setting", "test", "validation"), OTHER_DECISIONS)
def test_validation_samples_do_not_decide_on_their_scaling(tmp_path, setting, test, validation):
    file = write_tables(tmp_path, {"test": test, "validation": validation})
    asked = agreement.for_sites(experiment(data={"standardise": setting}), file)
    first = agreement.own_samples(asked, file)
    assert first.is_standardised == (test > validation)
    assert first.x.std() / first.test_x.std() == pytest.approx(validation / test, rel=0.1)
    resolved = with_values(asked, data=resolve_standardising(asked, first))
    assert agreement.own_samples(resolved, file, agreement.offer_of(asked, first)).sha256 == first.sha256


@pytest.mark.ci
@pytest.mark.parametrize("is_test_scaled", [False, True])
def test_an_earlier_run_resumes_if_only_one_of_its_files_was_scaled(train, monkeypatch, is_test_scaled):
    load = agreement._load_server_samples

    def load_as_release(asked, file, key, chosen):
        return load(with_values(asked, data={"standardise": is_test_scaled == (key == "test")}), file, key, chosen)

    with monkeypatch.context() as release:
        release.setattr(agreement, "_scaled_like", lambda dataset, other: dataset)
        release.setattr(agreement, "_load_server_samples", load_as_release)
        release.setattr(resolve_auto, "resolve_standardising", lambda *_: UNSCALED)
        folder = train("earlier", validation=True).folder
    forget_correction(folder, "validation_at_sites")
    assert fedgen.resume(folder, rounds=4).rounds == 4


@pytest.mark.ci
def test_a_stored_run_from_start_weights_keeps_the_validation_samples_that_they_scaled(train, tmp_path):
    model = {"weights": str(train("first", data={"standardise": True}).folder), "weights_reading": 0}
    file = write_tables(tmp_path, {"test": 30, "validation": 3})
    asked = agreement.for_sites(experiment(model=model, data={"standardise": "weights"}), file)
    test, validation = (
        agreement._load_server_samples(asked, file, key, getattr(file.keys, key)) for key in ("test", "validation")
    )
    stored = agreement._with_validation(test, validation).sha256
    assert agreement.own_samples(asked, file, stored_sha256=stored).sha256 == stored


@pytest.mark.ci
def test_a_site_that_tells_its_label_counts_takes_part_in_a_regression(train):
    assert train("telling", allow={"tell": ["label_counts"]}, **REGRESSION).metrics["r_squared"] > 0.9


def test_the_norm_of_embeddings_is_not_taken_for_a_scaling_that_the_settings_omit(tmp_path):
    x, y = np.random.default_rng(0).normal(size=(40, 3)).astype(np.float32), np.arange(40) % 2
    np.savez(tmp_path / "features.npz", x_train=x[:30], y_train=y[:30], x_test=x[30:], y_test=y[30:])
    test = {"name": "features", "path": "features.npz", "norm": 10.0}
    file = SitesFile(tmp_path / "sites.toml", SitesKeys.model_validate({"names": [*sites.NAMES], "test": test}))
    asked = agreement.for_sites(experiment(data=UNSCALED, runtime={"data_dir": str(tmp_path)}), file)
    first = agreement.own_samples(asked, file)
    assert first.scaling is not None
    assert agreement.own_samples(asked, file, agreement.offer_of(asked, first)).sha256 == first.sha256
