"""The runs and studies of version 0.6 are neither repeated nor refused, although it hashed objects otherwise."""

import json
from argparse import Namespace
from unittest.mock import patch

import pytest
from paths import ROOT
from released_code import extract_code, study_script
from studies import SMALL, play_here

from fedgen import Experiment, run, stress, sweep
from fedgen.custom.analysis.fingerprint import Hasher

EXACT_HASHES = "ab23f343"


@pytest.mark.release
@pytest.mark.parametrize(
    ("options", "rules"), [([], 4), pytest.param(["--tokenizer"], 2, marks=pytest.mark.needs("hub"))]
)
def test_the_unchanged_script_keeps_its_runs_and_can_add_seeds(options, rules, tmp_path, tmp_path_factory):
    run_ids = study_script(tmp_path, *options)
    stored = run_ids(extract_code(EXACT_HASHES, tmp_path_factory))
    assert len(stored) == rules + 1
    assert run_ids(ROOT) == stored
    with_more_seeds = run_ids(ROOT, "--seeds", "2")
    assert with_more_seeds > stored
    assert len(with_more_seeds - stored) == rules


@pytest.mark.release
def test_exact_references_are_kept_by_studies_stress_tests_and_resumes(tmp_path, monkeypatch):
    def closing_over(options):
        return lambda updates: options.scale * updates.mean(0)

    def start(seeds, rounds):
        rule = closing_over(Namespace(scale=0.5, seeds=seeds))
        tables = SMALL | {"runtime": {"backend": "serial"}, "tracking": {"report": False}}
        experiment = Experiment(**tables, aggregation={"rule": rule})
        sweep(experiment, out=tmp_path / "study", seeds=seeds)
        if seeds == 1:
            stress(experiment, rules=[rule], attacks=["sign_flip"], seeds=1, out=tmp_path / "stress")
            run(experiment.replace(federation={"rounds": rounds}), tmp_path / "run", resume=True)
        return {json.loads(file.read_text())["run_id"] for file in tmp_path.rglob("environment.json")}

    play_here(monkeypatch)
    monkeypatch.setattr("fedgen.Study.write", lambda self: None)
    with patch.object(Hasher, "stable_after", lambda self, exact: self):
        stored = start(seeds=1, rounds=1)
    assert start(seeds=1, rounds=2) == stored
    with pytest.warns(UserWarning, match="with other options"):
        assert len(start(seeds=2, rounds=2) - stored) == 1
