"""Tables of studies say in which rows more clients were Byzantine than the rule was told to withstand."""

from dataclasses import replace
from pathlib import Path

import pytest
from compared_runs import run_of
from messages import missing
from studies import SMALL, play_here

from fedgen import Experiment, sweep
from fedgen.server.cli import main
from fedgen.server.compare.reading import outnumbered_in
from fedgen.server.compare.runs import Outnumbered, with_settings
from fedgen.server.compare.table import table_of
from fedgen.server.compare.table_notes import outnumbered_notes


@pytest.mark.release
def test_a_study_says_where_f_is_too_low(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    play_here(monkeypatch)
    attacked = Experiment(**SMALL | {"byzantine": {"attack": "sign_flip", "clients": 2}})
    grid = {"aggregation.rule": ["mean", "median"], "aggregation.f": [0, 2]}
    study = sweep(attacked, out=tmp_path / "study", grid=grid)
    sentence = "In 1 of 4 rows (median, f 0) more clients were Byzantine than aggregation.f, up to 2 where f = 0"
    assert sentence in str(study)
    for name in ("compare.html", "table.md", "table.txt"):
        assert sentence in (study.folder / name).read_text(), name
    assert "no guarantee" in (study.folder / "paper.tex").read_text().partition("bottomrule")[2]
    capsys.readouterr()
    assert main(["compare", str(study.folder)]) == 0
    assert sentence in capsys.readouterr().err


def test_the_sentence_names_some_rows_and_how_often() -> None:
    runs = [
        replace(run_of(alpha, "sgd", seed, [0.5]), outnumbered=Outnumbered(rounds=seed + 1, most=3, f=2))
        for alpha in range(8)
        for seed in (0, 1)
    ]
    every = outnumbered_notes(table_of(with_settings(runs)))
    (warning,) = every
    assert not missing(warning, "every row", "aggregation.f", "up to 3", "f = 2", "2 rounds")
    [some] = outnumbered_notes(table_of(with_settings([*runs, run_of(9, "sgd", 0, [0.5])])))
    assert some.startswith(
        "In 8 of 9 rows (Dirichlet α 0; Dirichlet α 1; Dirichlet α 2; Dirichlet α 3; Dirichlet α 4; and 3 others) more"
    )
    assert outnumbered_notes(table_of(with_settings([run_of(9, "sgd", 0, [0.5])]))) == []


def test_a_damaged_or_missing_log_gives_no_note(tmp_path: Path) -> None:
    attacked = {"byzantine": {"clients": 2, "attack": {"name": "ipm"}}}
    assert outnumbered_in(tmp_path, attacked) is None
    line = '{"event": "bound_broken", "round": 0, "byzantine": 2, "f": 1}\n'
    (tmp_path / "events.jsonl").write_text(f'{line}{line}{{"event": "bound_bro')
    assert outnumbered_in(tmp_path, attacked) == Outnumbered(rounds=2, most=2, f=1)
    assert outnumbered_in(tmp_path, {"byzantine": {"clients": 0, "attack": "none"}}) is None
    (tmp_path / "events.jsonl").write_text('{"event": "bound_broken"\n')
    assert outnumbered_in(tmp_path, attacked) is None
