"""Keys that have moved to another table work where they were, and a note tells the new ones."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from messages import missing

from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.server.cli import main
from fedgen.server.run.start import Result, resume
from fedgen.server.store.logs import read_lines
from fedgen.server.study.planning.inputs import _explicit_tables
from fedgen.server.study.planning.overrides import keys_named_in_sweep, override_sweep
from fedgen.server.study.planning.plan import plan_runs
from fedgen.server.study.planning.sweep_settings import parse_sweep
from fedgen.settings.experiment import Experiment, parse_experiment
from fedgen.settings.old_keys import MOVED, old_keys
from fedgen.settings.sections import FederationSection

VALUES: dict[str, Any] = {
    "federation.topology": "ring",
    "federation.mixing": "metropolis_hastings",
    "federation.keep": 0.25,
    "federation.protocol": "pull",
    "federation.seed_agreement": True,
    "federation.clock": "events",
    "federation.training_ticks": [1, 2],
    "federation.stragglers": 0.5,
    "federation.slowdown": 2.0,
    "federation.delay": [0, 1],
    "federation.inbox": 0.5,
    "federation.age_decay": 1.0,
    "federation.loss": 0.5,
    "federation.churn": 0.5,
    "federation.churn_rounds": [1, 2],
    "federation.away": 3,
}
RENAMED = {"federation.fewest": ("star", 2), "gossip.keep": ("gossip", 0.25)}


def toml(value: Any) -> str:
    return str(value).lower() if isinstance(value, bool) else repr(value)


def modes_of(old: str) -> dict[str, dict[str, Any]]:
    """The tables of an experiment in which the key has an effect, written with new keys."""
    events = MOVED[old].startswith("virtual_time.")
    return {"federation": {"mode": "gossip"}, "gossip": {"clock": "events"} if events else {}}


def test_every_key_that_has_moved_is_known_at_its_new_place_alone() -> None:
    assert {*VALUES, *RENAMED} == set(MOVED)
    sections = Experiment().model_dump()
    for new in MOVED.values():
        table, key = new.split(".")
        assert key in sections[table]
    assert not {old.partition(".")[2] for old in MOVED} & set(FederationSection.model_fields)


@pytest.mark.parametrize("old", VALUES)
def test_an_old_key_means_the_same_as_the_new_one(old: str) -> None:
    """From Python, in `replace`, in a file and on the command line; a note gives the new key."""
    base = Experiment(**modes_of(old))
    _, key = old.split(".")
    table, new_key = MOVED[old].split(".")
    new = base.replace(**{table: {new_key: VALUES[old]}})
    tables = modes_of(old)
    tables["federation"][key] = VALUES[old]
    lines = [f"{name} = {toml(value)}" for name, value in tables["federation"].items()]
    text = "\n".join(["[federation]", *lines, "[gossip]", *(f'clock = "{each}"' for each in tables["gossip"].values())])
    for written in (
        Experiment(**tables),
        base.replace(federation={key: VALUES[old]}),
        parse_experiment(text),
        parse_experiment(text.replace(lines[1], ""), overrides={old: VALUES[old]}),
    ):
        assert (written, written.identity) == (new, new.identity)
        assert written != base
        assert list(written.old.notes()) == [f"{old} is now {MOVED[old]}; write it there"]
    assert list(new.old.notes()) == []


def test_parameters_of_a_component_may_be_set_below_either_key() -> None:
    for path in ("federation.topology.degree", "gossip.topology.degree"):
        for table in ("federation", "gossip"):
            text = f'federation.mode = "gossip"\n{table}.topology = "k_regular"'
            assert parse_experiment(text, overrides={path: 6}).gossip.topology.params["degree"] == 6


@pytest.mark.parametrize("old", VALUES)
def test_different_values_at_both_keys_are_an_error_that_names_both(old: str) -> None:
    other = {"ring": "line", "metropolis_hastings": "uniform", "pull": "push", "events": "rounds", True: False}
    _, key = old.split(".")
    table, new_key = MOVED[old].split(".")
    value = VALUES[old]
    another = other[value] if isinstance(value, str | bool) else [5, 9] if isinstance(value, list) else value + 0.25
    both = ".*".join(map(re.escape, (f"{old} = {value!r}", f"{MOVED[old]} = {another!r}", "new name")))
    with pytest.raises(SettingError, match=both):
        Experiment(**{"federation": {"mode": "gossip", key: value}, table: {new_key: another}})
    with pytest.raises(SettingError, match=both):
        parse_experiment("", overrides={old: value, MOVED[old]: another})


def test_a_setting_replaces_that_of_the_file_under_any_name() -> None:
    names = ("federation.keep", "gossip.keep", "gossip.self_weight")
    for written in names:
        for set_at in names:
            text = f'federation.mode = "gossip"\n{written} = 0.25'
            assert parse_experiment(text, overrides={set_at: 0.75}).gossip.self_weight == 0.75
    with pytest.raises(SettingError, match="another old name"):
        parse_experiment("", overrides={"federation.keep": 0.25, "gossip.keep": 0.5})


@pytest.mark.parametrize("old", RENAMED)
def test_a_renamed_key_can_be_written_and_read_by_its_old_name(old: str) -> None:
    mode, value = RENAMED[old]
    base, (table, key) = Experiment(federation={"mode": mode}), old.split(".")
    text = f'federation.mode = "{mode}"\n'
    new = parse_experiment(f"{text}{MOVED[old]} = {value}")
    for written in (parse_experiment(f"{text}{old} = {value}"), base.replace(**{table: {key: value}})):
        assert written == new != base
        assert list(written.old.notes()) == [f"{old} is now {MOVED[old]}; write it there"]
    with pytest.warns(FutureWarning, match=f"{old} is now {MOVED[old]}"):
        assert getattr(getattr(new, table), key) == value


def test_an_old_key_of_another_mode_is_ignored_until_the_mode_changes() -> None:
    """As in the states that had it; a new key of another mode is an error."""
    star = Experiment(federation={"topology": "ring", "delay": [0, 1]})
    assert star == Experiment()
    topology, delay = star.old.notes()
    assert not missing(topology, "federation.topology", "gossip.topology", "no effect")
    assert not missing(delay, "federation.delay", "virtual_time.delay", "no effect")
    peers = star.replace(federation={"mode": "gossip"})
    assert peers.gossip.topology.name == "ring"
    assert peers.replace(federation={"clock": "events"}).virtual_time.delay == (0, 1)
    assert peers.replace(gossip={"topology": "line"}).gossip.topology.name == "line"
    assert peers.replace(federation={"mode": "star"}) == Experiment()


def test_errors_in_old_keys_name_both() -> None:
    with pytest.raises(SettingError) as caught:
        Experiment(federation={"mode": "gossip", "loss": 2, "rounds": -1, "topologie": "ring"})
    lines = str(caught.value).splitlines()
    assert len(lines) == 3
    assert any(not missing(line, "federation.loss, now faults.loss", "than 1, got 2") for line in lines)
    assert any(line.startswith("federation.topologie: unknown key") for line in lines)
    with pytest.raises(SettingError, match=r'^federation\.clock, now gossip\.clock = "events".*outside gossip'):
        Experiment(federation={"clock": "events"})


def test_notes_report_old_keys_when_a_run_begins(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "experiment.toml"
    file.write_text(
        '[data]\nclients = 4\n[federation]\nmode = "gossip"\nrounds = 1\ntopology = "ring"\n'
        '[runtime]\nbackend = "serial"\n[tracking]\nreport = false\n'
    )
    assert main(["run", str(file), "--set", "federation.keep=0.25", "--out", str(tmp_path / "run")]) == 0
    expected_notes = [
        f"{old} is now {MOVED[old]}; write it there" for old in ("federation.topology", "federation.keep")
    ]
    printed = capsys.readouterr().err
    assert [printed.count(note) for note in expected_notes] == [1, 1]
    events = [each["reason"] for each in read_lines(tmp_path / "run" / "events.jsonl") if each["event"] == "note"]
    assert [reason for reason in events if " is now " in reason] == expected_notes


def test_a_folder_with_old_keys_can_be_resumed(tiny: Callable[..., Experiment], run_in: Callable[..., Result]) -> None:
    folder = run_in(tiny(federation={"mode": "gossip"}, gossip={"self_weight": 0.25})).folder
    resolved = folder / "resolved.toml"
    text = resolved.read_text()
    resolved.write_text(text.replace("self_weight = 0.25\n", "").replace("[federation]", "[federation]\nkeep = 0.25"))
    assert resume(folder, rounds=3).rounds == 3
    assert resolved.read_text() == text.replace("rounds = 2", "rounds = 3")
    with pytest.raises(SettingError, match="no longer describe"):
        resume(folder, overrides={"federation.keep": 0.5})


def test_a_cohort_of_gossip_is_noted(tiny: Callable[..., Experiment]) -> None:
    run_notes = notes(Federation(tiny(federation={"mode": "gossip", "cohort": 0.5})))
    (note,) = run_notes
    assert not missing(note, "federation.cohort = 0.5", "no effect in gossip")


def test_old_keys_may_vary_in_a_study() -> None:
    """Wherever [sweep] names settings; the runs are those of the new keys."""

    def sweep_of(table: str) -> dict[str, Any]:
        return {
            "grid": {f"{table}.topology": ["ring", "line"]},
            "zip": [{table: {"keep": [0.25, 0.5]}, "aggregation.f": [0, 1]}],
            "when": {"case": {f"{table}.topology": "line"}, "set": {f"{table}.protocol": "pull"}},
            "skip": {f"{table}.topology": "ring", f"{table}.keep": 0.5},
            "select": {"over": [f"{table}.keep"]},
        }

    base = {"data": {"clients": 6}, "federation": {"mode": "gossip", "topology": "torus"}}
    old, new = (parse_sweep(sweep_of(table), "") for table in ("federation", "gossip"))
    assert old == new
    assert plan_runs(base, old, "") == plan_runs(base, new, "")
    assert len(plan_runs(base, old, "")) == 3
    assert old_keys(keys_named_in_sweep(sweep_of("federation"))) == (
        "federation.topology",
        "federation.keep",
        "federation.protocol",
    )


@pytest.mark.parametrize("set_at", ["federation", "gossip"])
@pytest.mark.parametrize("varied_at", ["federation", "gossip"])
def test_set_replaces_what_a_study_varies_under_either_name(set_at: str, varied_at: str) -> None:
    sweep = {"grid": {f"{varied_at}.keep": [0.25, 0.5]}, "select": {"over": [f"{varied_at}.keep"]}}
    tables = override_sweep({"federation": {"keep": 0.125}, "sweep": sweep}, {f"{set_at}.keep": [0.75]})
    assert tables["sweep"] == {"grid": {}}
    assert tables["federation"] == {"keep": 0.75}
    tables = override_sweep({"sweep": sweep}, {f"{set_at}.keep": [0.75, 0.875]})
    assert parse_sweep(tables["sweep"], "").grid == {"gossip.self_weight": [0.75, 0.875]}


def test_a_study_reports_old_keys_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "experiment.toml"
    file.write_text(
        '[data]\nclients = 4\n[model]\nname = "logistic"\n[federation]\nmode = "gossip"\nrounds = 1\nkeep = 0.25\n'
        '[sweep.grid]\n"federation.topology" = ["ring", "line"]\n'
    )
    assert main(["sweep", str(file), "--runs-at-once", "1", "--out", str(tmp_path / "study")]) == 0
    printed = capsys.readouterr().err
    for old in ("federation.topology", "federation.keep"):
        assert printed.count(f": {old} is now {MOVED[old]}; write it there") == 1
    assert main(["compare", str(tmp_path / "study"), "--rows", "federation.topology"]) == 0


def test_a_study_of_an_experiment_with_old_keys_keeps_their_values() -> None:
    tables = _explicit_tables(Experiment(federation={"topology": "ring", "keep": 0.25}))
    assert tables["federation"] == {"topology": "ring", "keep": 0.25}
    peers = Experiment(**{**tables, "federation": {**tables["federation"], "mode": "gossip"}})
    assert (peers.gossip.topology.name, peers.gossip.self_weight) == ("ring", 0.25)


def test_old_fault_keys_apply_to_spsa_with_a_server() -> None:
    written = Experiment(training={"method": "spsa"}, federation={"loss": 0.25})
    assert written == Experiment(training={"method": "spsa"}, faults={"loss": 0.25})
    assert Experiment(federation={"loss": 0.25}) == Experiment()


def test_the_graph_of_a_file_is_drawn_with_its_old_keys(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Also where the file does not ask for gossip."""
    file = tmp_path / "experiment.toml"
    file.write_text('[data]\nclients = 16\n[federation]\ntopology = "ring"\n')
    assert main(["topology", str(file), "--out", str(tmp_path / "ring.svg")]) == 0
    printed = capsys.readouterr()
    assert re.search(r"^degree +2$", printed.out, re.MULTILINE)
    assert re.fullmatch(r"note: federation\.topology .* gossip\.topology\b.*\n", printed.err)
