"""A run whose models cannot fit into memory is refused before it starts, with the largest size that fits."""

import pytest

from fedgen import Experiment
from fedgen.errors import SettingError
from fedgen.server.memory_plan import memory_check as room
from fedgen.server.run.loop_choice import check_federation

MODEL = 4 * (64 * 10 + 10)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("tables", "refused"),
    [
        ({"federation": {"cohort": 8}, "aggregation": {"rule": "median"}}, r"federation.cohort asks for 8 .* 2 fit"),
        ({"federation": {"mode": "gossip", "rounds": 1}}, r"data.clients asks for 10 models .* 1 fit"),
        ({"federation": {"cohort": 8}}, ""),
    ],
)
def test_a_run_that_cannot_fit_is_reported(
    tables: dict[str, dict[str, object]], refused: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted = Experiment(data={"clients": 10}, model={"name": "logistic"}, **tables)  # type: ignore[arg-type]
    monkeypatch.setattr(room, "free_bytes", lambda: 7 * MODEL)
    if refused:
        with pytest.raises(SettingError, match=refused):
            check_federation(wanted, begins=True)
    check_federation(wanted)
    monkeypatch.setattr(room, "free_bytes", lambda: 20 * MODEL)
    check_federation(wanted, begins=True)


def test_free_memory_is_reported() -> None:
    free = room.free_bytes()
    assert free is None or 1 << 20 < free < 1 << 50
