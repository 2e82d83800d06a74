"""Custom code that uses statistics of its arguments gives the same result in a block as with each client alone."""

import pytest
import silent_parts as parts
import torch
from safetensors.torch import load_file
from silent_parts import experiment, named

from fedgen.federation import Federation

MIXING = {
    "extra_loss, stacked": {"training": {"method": named(parts.CentredFeatures), "engine": "stacked"}},
    "extra_loss, vmap": {"training": {"method": named(parts.CentredFeatures), "engine": "vmap"}},
    "loss": {"model": {"loss": named(parts.centred_loss)}},
    "optimizer": {"training": {"optimizer": named(parts.NormalisedSgd)}},
    "augmentation": {"data": {"augment": [named(parts.CentredImages)]}},
    "poison": {"byzantine": {"attack": named(parts.CentringPoison), "clients": 2}},
    "release": {"privacy": {"release": named(parts.UnitUpdates)}},
    "server optimizer": {"federation": {"mode": "gossip", "server_optimizer": named(parts.NormalisedServer)}},
}


@pytest.mark.ci
@pytest.mark.release(unless=["loss"])
@pytest.mark.parametrize("case", MIXING)
def test_results_do_not_depend_on_the_block_size(run_in, case):
    tables = MIXING[case]
    together, alone = (
        run_in(experiment(**tables | {"training": tables.get("training", {}) | {"block": size, "batch_size": 8}}), name)
        for name, size in (("together", 4), ("alone", 1))
    )
    assert together.state == "completed"
    assert together.metrics == pytest.approx(alone.metrics, abs=1e-5)
    torch.testing.assert_close(*(load_file(result.folder / "model.safetensors") for result in (together, alone)))


@pytest.mark.ci
def test_a_metric_gets_the_local_test_set_of_one_client(run_in):
    asked = experiment(model={"metrics": [named(parts.batch_size)]}, data={"client_test": 0.3})
    largest = max(map(len, Federation(asked).client_tests))
    of_clients = [
        value for name, value in run_in(asked).metrics.items() if name.startswith("client") and "batch_size" in name
    ]
    assert of_clients
    assert max(of_clients) <= largest
