"""On request, gossip evaluates the mean of its peers' models in every evaluated round."""

import pytest

from fedgen import run


@pytest.mark.release(unless=["tables2"])
@pytest.mark.parametrize(
    "tables",
    [
        {"byzantine": {"clients": 1, "attack": "sign_flip"}},
        {"training": {"method": "spsa", "steps": None}},
        pytest.param({"gossip": {"clock": "events"}, "virtual_time": {"training_ticks": [1, 1]}}, marks=pytest.mark.ci),
        pytest.param({"runtime": {"backend": "processes", "workers": 2}}, marks=pytest.mark.ci),
        pytest.param({"runtime": {"backend": "ray", "workers": 2}}, marks=pytest.mark.needs("ray")),
    ],
)
def test_the_curve_has_the_scores_of_the_saved_models(tiny, tmp_path, tables):
    def gossip(rounds, **keys):
        experiment = tiny(**tables, federation={"mode": "gossip", "rounds": rounds}).replace(gossip=keys)
        return run(experiment, tmp_path / f"{rounds}-{len(keys)}")

    result = gossip(3, evaluate_mean_model=True)
    plain = gossip(3)
    assert result.sha256 == plain.sha256
    assert not any("mean_model" in name for name in plain.metrics)
    assert all("validation_mean_model_accuracy" in record.metrics for record in result.records)
    for name in ("loss", "accuracy"):
        assert result.metrics[f"mean_model_{name}"] == pytest.approx(plain.saved_metrics[name], rel=1e-5)
