"""The estimate of a round's time."""

from fedgen.federation import Federation
from fedgen.server.run.backend import Backend
from fedgen.server.run.notes.time_estimate import round_s


def test_an_empty_first_cohort_gives_no_estimate(tiny, monkeypatch):
    federation = Federation(tiny())
    monkeypatch.setattr(federation, "cohort", lambda round, everyone: [])
    assert round_s(federation, Backend("serial"), 1000) == 0
