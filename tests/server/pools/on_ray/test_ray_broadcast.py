"""Models that the nodes make from the aggregate, with an object store in this process."""

import gc
import weakref
from types import SimpleNamespace

import pytest
import ray
import torch

from fedgen.server.pools.on_ray.ray_broadcast import BroadcastReceiver, Broadcasts

SIZE = 1 << 15


@pytest.fixture
def store(monkeypatch):
    """Handles are one-element lists; `fetched` has every tensor that was read."""
    fetched = []

    def get(handles, timeout=None):
        fetched.extend(handle[0] for handle in handles)
        return [handle[0] for handle in handles]

    monkeypatch.setattr(ray, "get", get)
    return SimpleNamespace(
        put=lambda tensor: [tensor.clone()], get=get, wait=lambda *words, **settings: None, fetched=fetched
    )


def received(broadcasts, worker, tensor):
    token, tensors = broadcasts.of(tensor, [])
    worker.share(tensors, broadcasts.alive)
    return worker.shared(token)


def aggregated(broadcasts, update):
    call = [0, 1]
    for number, stripe in enumerate(update.chunk(2)):
        broadcasts.note_stripe(call, number, [stripe], [])


@pytest.mark.parametrize(("changed", "sent"), [(0, False), (100, False), (SIZE // 2, True)])
def test_a_worker_receives_the_coordinators_model_bit_for_bit(changed, sent, store):
    generator = torch.Generator().manual_seed(0)
    model, update = torch.randn(2, SIZE, generator=generator).unbind()
    broadcasts = Broadcasts(store)
    worker, newcomer = BroadcastReceiver(), BroadcastReceiver()
    received(broadcasts, worker, model)
    aggregated(broadcasts, update)
    model = model + update
    model[SIZE - changed :] = -0.0
    store.fetched.clear()
    assert received(broadcasts, worker, model).numpy().tobytes() == model.numpy().tobytes()
    assert any(len(tensor) == SIZE for tensor in store.fetched) == sent
    assert received(broadcasts, newcomer, model).numpy().tobytes() == model.numpy().tobytes()


@pytest.mark.release
def test_old_models_are_freed(store):
    broadcasts, worker = Broadcasts(store), BroadcastReceiver()
    model = torch.zeros(SIZE)
    models = []
    for _ in range(6):
        models.append(weakref.ref(model))
        received(broadcasts, worker, model)
        aggregated(broadcasts, torch.ones(SIZE))
        model = model + 1
    gc.collect()
    assert [reference() is not None for reference in models] == [False] * 5 + [True]
    assert len(worker._shared) == 2
