"""What crosses to and from custom code arrives on the right device, in its own container."""

from collections import OrderedDict, UserDict, defaultdict, deque, namedtuple
from dataclasses import dataclass
from functools import partial
from types import MappingProxyType, SimpleNamespace

import pytest
import torch
from pretended import GPU, PretendedGpu
from torch import nn

from fedgen.custom.cuda_redirection import cuda_as_host, make_anywhere
from fedgen.custom.device_transfer import criterion_on, to_device
from fedgen.custom.state_tree import decode_tree, encode_tree, read_tree, write_trees
from fedgen.custom.tracebacks import describe_exception
from fedgen.evaluation.losses import cross_entropy
from fedgen.server.pools.on_ray.ray_cluster import _deserialise, _to_array
from fedgen.training.client_buffers import as_client_state, from_client_state

META = torch.device("meta")


class Subclass(dict):
    pass


@dataclass(frozen=True, slots=True)
class Frozen:
    x: object


CONTAINERS = [Subclass, UserDict, OrderedDict, partial(defaultdict, list), lambda x: MappingProxyType({"x": x})]
CONTAINERS += [Frozen, SimpleNamespace, namedtuple("Pair", "x"), lambda x: deque([x]), lambda x: (x, "text")]


def member(batch):
    return batch.x if hasattr(batch, "x") else batch["x" if hasattr(batch, "keys") else 0]


@pytest.mark.parametrize("container", CONTAINERS, ids=range(len(CONTAINERS)))
def test_a_batch_keeps_its_class_and_the_original_stays(container):
    batch = container(x=[torch.ones(2)])
    moved = to_device(batch, META)
    assert type(moved) is type(batch)
    assert (member(moved)[0].device, member(batch)[0].device) == (META, torch.device("cpu"))


def test_a_cycle_of_references_ends():
    batch = SimpleNamespace(x=torch.ones(1))
    batch.whole = batch
    assert to_device(batch, META).x.is_meta


def test_a_criterion_moves_as_a_copy():
    criterion = nn.CrossEntropyLoss(torch.ones(2))
    moved = criterion_on(partial(print, criterion=criterion, gamma=2), META)
    assert (moved.keywords["criterion"].weight.is_meta, moved.keywords["gamma"]) == (True, 2)
    assert not criterion.weight.is_meta


def test_a_module_that_names_a_gpu_gets_the_same_weights_without_one():
    torch.manual_seed(0)
    expected = nn.Linear(3, 2).weight
    torch.manual_seed(0)
    assert torch.equal(make_anywhere(lambda: nn.Linear(3, 2).cuda()).weight.cpu(), expected)
    with cuda_as_host():
        assert torch.ones(1).to(torch.device("cuda", 1), non_blocking=True).item() == 1
        assert torch.ones(1, device=0).to(0).type(torch.cuda.DoubleTensor).dtype == torch.float64


def test_stored_tensors_come_back_on_their_devices():
    with PretendedGpu():
        tree = {"host": torch.ones(2), "gpu": torch.ones(2, device=GPU)}
        for back in read_tree(write_trees([tree], {}, GPU), 0), decode_tree(encode_tree(tree, "send", GPU), GPU):
            assert {name: value.device for name, value in back.items()} == {"host": torch.device("cpu"), "gpu": GPU}


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float8_e4m3fn, torch.float16, torch.bool, torch.complex64])
@pytest.mark.parametrize("shape", [(), (0, 2), (50, 60)])
def test_every_dtype_crosses_ray(dtype, shape):
    tensor = torch.rand(shape, generator=torch.Generator().manual_seed(0)).to(dtype)
    received = _deserialise(_to_array(tensor))
    assert (received.dtype, received.shape, received.tolist()) == (dtype, shape, tensor.tolist())


def test_an_error_about_two_devices_names_the_remedy():
    assert "context.device" in describe_exception(RuntimeError("Expected all tensors to be on the same device"))
    assert "context.device" not in describe_exception(RuntimeError("shapes cannot be multiplied"))


def test_the_loss_of_bfloat16_outputs_is_not_rounded():
    outputs, targets = torch.randn(8, 5, generator=torch.Generator().manual_seed(0)).bfloat16(), torch.arange(8) % 5
    with torch.autocast("cpu", torch.bfloat16):
        expected = nn.functional.cross_entropy(outputs, targets, reduction="none")
        torch.testing.assert_close(cross_entropy(outputs, targets), expected)


def test_buffers_that_a_gpu_has_packed_keep_changing_on_the_host():
    state = {"buffers.int64": torch.tensor([[2, 1]])}
    state |= as_client_state({"count": torch.tensor([3])}, state)
    assert from_client_state(state, {"count": torch.tensor([0])})["count"].item() == 3


def test_the_positional_arguments_of_a_partial_are_moved() -> None:
    loss = partial(torch.mul, torch.ones(2))
    assert criterion_on(loss, torch.device("meta")).args[0].is_meta
    assert not loss.args[0].is_meta


@pytest.mark.parametrize(("slots", "attribute"), [("tensor", "tensor"), (("__tensor",), "_Batch__tensor")])
def test_a_single_or_private_slot_is_moved(slots: object, attribute: str) -> None:
    batch = type("Batch", (), {"__slots__": slots})()
    setattr(batch, attribute, torch.ones(2))
    assert getattr(to_device(batch, torch.device("meta")), attribute).is_meta
    assert not getattr(batch, attribute).is_meta
