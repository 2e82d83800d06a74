"""Loads the generator of a GAN's run for `Result.model`."""

from pathlib import Path

import torch
from torch import nn

from fedgen.errors import SettingError
from fedgen.generative.sampling import Sampler
from fedgen.server.run.best_round import generators_of
from fedgen.server.run.trained.generator_module import generator_module
from fedgen.server.run.trained.trained_model import ONE_BEST, client_number
from fedgen.server.run.trained.without_gpu import also_without_gpu
from fedgen.server.samples.trained import generators_of_run


@also_without_gpu
def trained_generator(folder: Path, client: str | int | None, best: bool) -> nn.Module:
    """Return the first generator of a run or of its best round, or that of a client. Raises SettingError."""
    if client is not None and best:
        raise SettingError(ONE_BEST)
    source = generators_of_run(folder, best)
    federation, generators = source.federation, source.generators
    if client is not None:
        if federation.experiment.federation.mode == "star" and not federation.evaluator_client_state:
            raise SettingError(f"{folder}: all clients use one generator; leave the client out")
        number = client_number(folder, str(client), federation.owners, len(federation.shards))
        own = generators_of(federation, source.run_state, torch.tensor([number]))
        assert own is not None
        generators = own.with_scaling(federation.dataset.scaling)
    sampler = generators.sampler(federation.learner.model)
    assert isinstance(sampler, Sampler)
    return generator_module(sampler)
