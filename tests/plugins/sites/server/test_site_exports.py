"""The exports of a run with sites name no rare category of the server's samples, unless the user accepts that."""

import pytest
import sites
from site_runs import experiment, joined, played  # noqa: F401

import fedgen
from fedgen.plugins.sites.export import export_own_model
from fedgen.plugins.sites.server import participation
from fedgen.plugins.tables.drafting.draft import draft_schema
from fedgen.server.cli import main

RARE = "harbour master"


def table(jobs):
    rows = (f"{20 + 7 * row % 50},{job},{'ab'[row % 2]},{'yes' if row % 3 else 'no'}\n" for row, job in enumerate(jobs))
    return "age,job,ward,ill\n" + "".join(rows)


@pytest.fixture
def train(joined, tmp_path):
    """train(rows) runs sites without the job RARE, which so many rows of the server's test file have."""

    def train(rows, validation=0, has_schema=False):
        jobs = ["clerk", "nurse", "clerk"] * 15
        for site in sites.NAMES:
            sites.write(tmp_path / f"{site}.csv", table(jobs))
        test = sites.write(tmp_path / "test.csv", table(jobs + [RARE] * rows))
        keys = 'test = { name = "table", path = "test.csv" }'
        if has_schema:
            text = str(draft_schema(tmp_path / "test.csv")).replace('"nurse"', f'"nurse", "{RARE}"')
            sites.write(test.with_name("schema.toml"), text)
            keys = keys.replace(" }", ', schema = "schema.toml" }')
        if validation:
            sites.write(tmp_path / "other.csv", table(jobs + [RARE] * validation))
            keys += '\nvalidation = { name = "table", path = "other.csv" }'
        file = sites.sites_file(tmp_path)
        sites.write(file, file.read_text().replace('test = "digits"', keys))
        by_name = {site: sites.site(tmp_path, site, data=f"{site}.csv") for site in sites.NAMES}
        joined(sites.MemoryTransport(by_name))
        return played(experiment(), tmp_path, file).folder, by_name["bern"]

    return train


def assert_refused(export, source, out):
    with pytest.raises(fedgen.SettingError, match=r"of 'job' .*--with-rare-categories") as caught:
        export(source, out)
    assert RARE not in str(caught.value)
    assert not out.exists()


@pytest.mark.ci
def test_a_rare_category_needs_the_option(train, tmp_path):
    run, site = train(4)
    assert_refused(fedgen.export, run, tmp_path / "server")
    assert_refused(export_own_model, site, tmp_path / "site")
    assert main(["export", str(run), "--out", str(tmp_path / "server"), "--with-rare-categories"]) == 0
    assert main(["site", "model", str(site.file.path), "--out", str(tmp_path / "site"), "--with-rare-categories"]) == 0
    assert all(RARE in (tmp_path / name / "preparation.json").read_text() for name in ("server", "site"))

    assert fedgen.resume(run, rounds=4).rounds == 4
    (tmp_path / "test.csv").unlink()
    assert_refused(fedgen.export, run, tmp_path / "resumed")


@pytest.mark.ci
@pytest.mark.parametrize("case", [{"rows": 5}, {"rows": 3, "validation": 2}, {"rows": 1, "has_schema": True}])
def test_frequent_and_declared_categories_are_exported(train, case, tmp_path):
    run, site = train(**case)
    for folder in (fedgen.export(run, tmp_path / "server"), export_own_model(site, tmp_path / "site")):
        assert RARE in (folder / "preparation.json").read_text()


@pytest.mark.ci
@pytest.mark.parametrize("rows", [0, 1])
def test_the_categories_of_an_earlier_run_are_counted_when_it_is_exported(train, rows, tmp_path, monkeypatch):
    with monkeypatch.context() as release:
        release.setattr(participation, "find_rare_columns", lambda *_: None)
        run, site = train(rows)
    assert "rare_columns" not in (run / "sites.json").read_text()
    assert fedgen.resume(run, rounds=4).rounds == 4
    for export, source in ((fedgen.export, run), (export_own_model, site)):
        if rows:
            assert_refused(export, source, tmp_path / export.__name__)
        else:
            assert export(source, tmp_path / export.__name__).exists()
    (tmp_path / "test.csv").unlink()
    with pytest.raises(fedgen.SettingError, match="'job', 'ward' that may be rare"):
        fedgen.export(run, tmp_path / "without-table")
