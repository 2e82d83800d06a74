"""The comparison of workers on a GPU, where the process cannot fork."""

import pytest
import torch
from on_gpus import custom, train

from fedgen.clients.project.snapshot import ProjectSnapshot
from fedgen.federation import Federation
from fedgen.server.pools.pool import Interrupt
from fedgen.server.pools.verification.comparison import Verification, WorkerDiffers, try_here


@pytest.mark.ci
def test_a_coordinator_on_the_host_tries_on_its_gpu_and_keeps_the_users_state():
    calls = torch.zeros(1, device="cuda")

    def fit(model, loader, context):
        calls.add_(next(model.parameters()).sum().detach())
        train(model, loader, context)

    def compare(**training):
        worker = Federation(custom(training={"fit": fit, **training}))
        return verification.compare(lambda request: try_here(worker, request), ProjectSnapshot())

    verification = Verification(Federation(custom(training={"fit": fit}), on_host=True), Interrupt())
    assert compare() == ""
    with pytest.raises(WorkerDiffers):
        compare(optimizer={"lr": 0.2})
    assert calls.item() == 0
