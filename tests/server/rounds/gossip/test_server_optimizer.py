"""A server optimiser in gossip steps from the model with which a peer began its round."""

import pytest
import torch
from stored_faults import faults_of

from fedgen.server.migrations import corrections

MOMENTUM = {"name": "sgd", "momentum": 0.9}
COMPLETE = {"topology": "complete", "mixing": "average", "seed_agreement": True}


@pytest.mark.ci
@pytest.mark.parametrize(
    "optimizer", [MOMENTUM, {"name": "adam", "lr": 0.01}, {"name": "sgd", "lr": 0.5, "weight_decay": 0.01}], ids=str
)
def test_a_complete_graph_equals_a_server(optimizer, tiny, run_in):
    tables = {"data": {"clients": 4, "partition": "dirichlet"}, "aggregation": {"weights": "equal"}}
    federation = {"rounds": 4, "server_optimizer": optimizer}
    star = run_in(tiny(**tables, federation=federation), "star")
    gossip = run_in(tiny(**tables, federation={**federation, "mode": "gossip"}, gossip=COMPLETE), "gossip")
    torch.testing.assert_close(gossip.model(client=1).state_dict(), star.model().state_dict(), atol=1e-5, rtol=0)


@pytest.mark.ci
@pytest.mark.parametrize(
    "tables",
    [{"training": {"compression": "qsgd"}}, {"aggregation": {"wrappers": ["delta_sum"]}}, {"faults": {"churn": 0.3}}],
    ids=["compression", "delta_sum", "churn"],
)
def test_an_optimiser_near_the_default_gives_the_default_result(tables, tiny, run_in):
    def run(name, **federation):
        experiment = tiny(**tables, data={"clients": 6}, federation={"mode": "gossip", "rounds": 4, **federation})
        return run_in(experiment, name).model().state_dict()

    torch.testing.assert_close(run("near", server_optimizer={"momentum": 1e-9}), run("default"), atol=1e-5, rtol=0)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("optimizer", "clock", "is_corrected", "is_warned"),
    [
        (MOMENTUM, "rounds", True, False),
        (MOMENTUM, "events", False, True),
        ("sgd", "rounds", False, False),
        ({"lr": 0.5}, "rounds", True, False),
    ],
)
def test_stored_and_asynchronous_runs_get_a_warning(
    optimizer, clock, is_corrected, is_warned, tiny, run_in, monkeypatch
):
    experiment = tiny(federation={"mode": "gossip", "server_optimizer": optimizer}, gossip={"clock": clock})
    with monkeypatch.context() as patch:
        patch.setattr(corrections, "CORRECTIONS", ())
        result = run_in(experiment)
    assert any("server optimiser" in fault for fault in faults_of(result.folder)) == is_corrected
    assert any("federation.server_optimizer" in warning for warning in result.warnings) == is_warned


@pytest.mark.ci
@pytest.mark.parametrize(
    ("optimizer", "step", "is_warned"), [(MOMENTUM, "auto", True), (MOMENTUM, 0.1, False), ("adam", "auto", False)]
)
def test_momentum_with_compression_warns_of_a_large_consensus_step(optimizer, step, is_warned, tiny, run_in):
    experiment = tiny(
        training={"compression": "qsgd"},
        federation={"mode": "gossip", "server_optimizer": optimizer},
        gossip={"consensus_step": step},
    )
    assert any("gossip.consensus_step" in warning for warning in run_in(experiment).warnings) == is_warned
