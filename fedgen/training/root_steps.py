"""Gives the server as many local steps on its root samples as the clients take on theirs."""

from dataclasses import replace

import torch
from torch import Tensor

from fedgen.contracts import Block
from fedgen.training.learner import planned_steps
from fedgen.training.trainer import Trainer


def match_client_steps(root: Block, trainer: Trainer, counts: Tensor) -> Block:
    """Resize the server's block, so that an epoch has the mean number of batches of clients with counts[N] samples.

    FLTrust scales every update to the norm of the server's, which grows with its steps. The root samples are repeated,
    or a new subset is drawn in each round. Unlike a number of steps, that also reaches the loops of custom code.
    """
    if trainer.steps or trainer.noisy is not None:  # the steps then do not depend on the number of samples
        return root
    batches = round(float(planned_steps(replace(trainer, epochs=1), counts).mean()))
    if batches == 1 and root.longest <= trainer.batch_size:
        return root
    size = batches * trainer.batch_size
    order = root.uniform("root_order", root.longest)[0].argsort(stable=True)
    places = order[torch.arange(size, device=order.device) % root.longest]
    samples = replace(root.samples, index=root.samples.index[:, places])
    return replace(root, samples=samples, counts=torch.tensor([size]))
