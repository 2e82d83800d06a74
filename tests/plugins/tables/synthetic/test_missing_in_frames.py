"""A generated data frame has pandas' missing value in every kind of column."""

import numpy as np
import pytest

import fedgen

pytest.importorskip("pandas")


@pytest.mark.ci
@pytest.mark.parametrize("gap", ["", "NA"])
def test_every_kind_of_column_keeps_its_share_of_missing_values(gap, tmp_path):
    generator = np.random.default_rng(0)
    kinds = {
        "dose": lambda: f"{generator.normal(50, 10):.1f}",
        "visits": lambda: str(generator.integers(40)),
        "ward": lambda: generator.choice(["heart", "day", "kidney"]),
        "smokes": lambda: generator.choice(["yes", "no"]),
        "day": lambda: f"2020-03-{generator.integers(10, 29)}",
    }
    rows = [
        [gap if generator.random() < 0.3 else draw() for draw in kinds.values()] + ["ab"[row % 2]] for row in range(600)
    ]
    (tmp_path / "rows.csv").write_text("\n".join(map(",".join, [[*kinds, "label"], *rows])))
    experiment = fedgen.Experiment(
        data={"dataset": {"name": "table", "path": str(tmp_path / "rows.csv"), "missing": "mark"}, "clients": 2},
        training={"method": {"name": "marginals", "epsilon": "none"}},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    folder = fedgen.run(experiment, tmp_path / "run", progress=False).folder
    for source in (folder, fedgen.export(folder, tmp_path / "export")):
        shares = fedgen.load_generator(source).frame(2000, seed=0).isna().mean().to_dict()
        assert shares == pytest.approx({**dict.fromkeys(kinds, 0.3), "label": 0}, abs=0.08)
