"""The release `central` clips the rows that are aggregated, and no others."""

import pytest
import torch

import fedgen


@pytest.mark.ci
def test_a_clip_above_the_gradients_of_servergen_changes_nothing(tiny, run_in):
    def sample(clip):
        experiment = tiny(
            model={"name": "gan", "networks": {"name": "mlp", "hidden": [128, 128]}, "latent": 4},
            training={"method": {"name": "servergen", "classifiers": ["knn"], "judged": 20}},
            federation={"rounds": 1},
            privacy={"release": {"name": "central", "clip": clip, "multiplier": 0.0}},
        )
        return fedgen.sample(run_in(experiment, str(clip)).folder, 10).x

    torch.testing.assert_close(sample(5.0), sample(1e5))
