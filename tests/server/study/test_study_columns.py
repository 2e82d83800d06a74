"""`sweep.metrics`, `sweep.against` and `sweep.target` choose what a study's table and plots show."""

import pytest

import fedgen
from fedgen import Experiment, SettingError, Study, sweep

pytestmark = pytest.mark.usefixtures("empty_pdfs")

ROUND_MB = 6 * 650 * 4 / 1e6


def study(folder, rounds=2, **keys):
    experiment = Experiment(
        data={"clients": 6, "partition": "iid"},
        model={"name": "logistic"},
        training={"steps": 1},
        federation={"rounds": rounds, "cohort": 6},
    )
    return sweep(experiment, out=folder, runs_at_once=1, **keys)


def means(table):
    [row] = table.rows
    return {metric: estimate.mean for metric, estimate in row.estimates.items()}


@pytest.mark.ci
def test_the_stored_study_shows_the_chosen_metrics_and_costs(tmp_path):
    study(tmp_path, metrics=["loss", "accuracy"], against=["upload"], target=100.0)
    found = means(Study.open(tmp_path).table())
    assert list(found) == ["loss", "accuracy", "upload_MB_to_target"]
    assert found["upload_MB_to_target"] == pytest.approx(ROUND_MB)
    assert "upload_MB_to_target" in (tmp_path / "table.csv").read_text()
    assert any(tmp_path.glob("figures/loss-by-upload-*.svg"))


@pytest.mark.release
def test_a_measurement_is_added_to_finished_runs_and_follows_their_rounds(tmp_path):
    [run] = study(tmp_path).runs
    began = (run.folder / "environment.json").stat().st_mtime_ns
    assert means(study(tmp_path, metrics=["upload_MB"]).table()) == {"upload_MB": pytest.approx(2 * ROUND_MB)}
    assert (run.folder / "environment.json").stat().st_mtime_ns == began
    assert "upload_MB" not in study(tmp_path, rounds=3).runs[0].metrics
    assert means(study(tmp_path, rounds=3, metrics=["upload_MB"]).table()) == {"upload_MB": pytest.approx(3 * ROUND_MB)}


@pytest.mark.release
def test_the_membership_auc_is_that_of_the_audit(tmp_path):
    done = study(tmp_path, metrics=["membership_auc"])
    [finding] = fedgen.audit(done.runs[0].folder).findings
    assert means(done.table()) == {"membership_auc": finding.members}
    assert done.table().lower_is_better("membership_auc")


@pytest.mark.ci
def test_a_measurement_that_does_not_apply_leaves_the_other_columns(tmp_path):
    with pytest.warns(UserWarning, match="memory_MB .* pretrained model"):
        done = study(tmp_path, metrics=["accuracy", "memory_MB"])
    assert list(means(done.table())) == ["accuracy"]


@pytest.mark.ci
def test_a_misspelt_metric_is_named_and_loses_no_run(tmp_path):
    with pytest.raises(SettingError, match=r"'acuracy'.*'accuracy'"):
        study(tmp_path, metrics=["acuracy"])
    assert Study.open(tmp_path).state == "completed"
