"""Finds, by a trial pass, the layers of a module whose inputs depend on no trained parameter."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeGuard

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrize import is_parametrized
from torch.utils._pytree import tree_flatten, tree_leaves, tree_unflatten

from fedgen.custom.bugs import raise_if_bug
from fedgen.machine.random_generator import generator_state, isolated_rng, seed_rng
from fedgen.models.frozen_cache import Compute, FrozenLayers, LayerCall
from fedgen.models.inspection.autograd_graph import nodes_up_to
from fedgen.models.inspection.tracing import tracing
from fedgen.models.tensor_kinds import list_statistics
from fedgen.models.weightless_copies import copy_module

MIN_FROZEN_PARAMETERS = 1_000_000
"""The number of frozen parameters from which caching their outputs is faster than recomputing them."""

MIN_CACHED_SHARE = 0.1
"""The share of a pretrained model's computation that its cached layers must have. Filling the cache costs a pass."""


def find_cacheable_layers(
    module: nn.Module, x: Tensor, without_dropout: bool = False, with_autograd: bool = True
) -> FrozenLayers:
    """Find the cacheable layers by a trial on x[s, ...]; none if caching changes the outputs."""
    paths = _frozen_paths(module)
    weights = {id(each): each.numel() for path in paths for each in module.get_submodule(path).parameters()}
    if len(x) < 2 or is_parametrized(module) or (sum(weights.values()) < MIN_FROZEN_PARAMETERS and not without_dropout):
        return FrozenLayers()
    try:
        with isolated_rng():
            frozen = _trace_frozen(module, x, paths, without_dropout, with_autograd)
            frozen.without_dropout = without_dropout
            return frozen if _gives_same_outputs(frozen, module, x, without_dropout) else FrozenLayers()
    except Exception:  # such as modules that cannot be copied
        raise_if_bug()
        return FrozenLayers()


@contextmanager
def collecting_cacheable_layers(module: nn.Module, with_autograd: bool) -> Iterator[set[nn.Module]]:
    """Collect the frozen layers whose inputs carry no gradient in a pass. Without any, nothing can be cached."""
    layers: set[nn.Module] = set()

    def collect_layer(layer: nn.Module, inputs: object, keywords: object) -> None:
        if not any(map(tracer.is_followed, tree_leaves((inputs, keywords)))):
            layers.add(layer)

    hooks = [
        module.get_submodule(path).register_forward_pre_hook(collect_layer, with_kwargs=True)
        for path in _frozen_paths(module)
    ]
    try:
        with tracing(module, with_autograd) as tracer:
            yield layers
    finally:
        for hook in hooks:
            hook.remove()


def is_worth_caching(module: nn.Module, layers: Collection[nn.Module], share: float = MIN_CACHED_SHARE) -> bool:
    """Return whether these layers have enough of the module's weights. Embeddings are looked up, and do not count."""

    def weights(parts: Iterable[nn.Module]) -> int:
        computing = {each for part in parts for each in part.modules() if not isinstance(each, nn.Embedding)}
        return sum(each.numel() for part in computing for each in part.parameters(recurse=False))

    return bool(layers) and weights(layers) >= share * weights([module])


def _frozen_paths(module: nn.Module) -> list[str]:
    return [path for path, part in module.named_modules() if path and _is_frozen(part)]


def _is_frozen(part: nn.Module) -> bool:
    """Return whether training changes nothing in a layer."""
    has_statistics = bool(list_statistics(part))
    declares_statistics = any(hasattr(each, "statistics") for each in part.modules())
    return not (has_statistics or declares_statistics or any(each.requires_grad for each in part.parameters()))


def _trace_frozen(
    module: nn.Module, x: Tensor, paths: Collection[str], without_dropout: bool, with_autograd: bool
) -> FrozenLayers:
    trial_module = copy_module(module).eval()
    watcher = FrozenLayers()
    watcher.watch(trial_module, paths)

    def calls_on_samples_alone(count: int) -> list[LayerCall]:
        """The calls whose inputs follow from the samples alone, and which give a row for each."""
        calls: list[LayerCall] = []

        def collect_call(call: LayerCall, compute: Compute, inputs: object) -> Any:
            outputs = compute()
            depends_on_training = any(map(tracer.is_followed, tree_leaves(inputs)))
            tensors = [leaf for leaf in tree_leaves(outputs) if isinstance(leaf, Tensor)]
            if not depends_on_training and tensors and all(each.dim() and len(each) == count for each in tensors):
                calls.append(call)
            return outputs

        with tracing(trial_module, with_autograd) as tracer, watcher.with_handler(collect_call):
            trial_module(x[:count].clone())
        return calls

    with_one_sample = calls_on_samples_alone(1)
    calls = [call for call in calls_on_samples_alone(2) if call in with_one_sample]
    detached_outputs: dict[LayerCall, list[object]] = {}

    def detach_outputs(call: LayerCall, compute: Compute, inputs: object) -> Any:
        """No gradient leads through a call, so that those which reach its outputs come from other code."""
        if call not in calls:
            return compute()
        with torch.no_grad():
            leaves, spec = tree_flatten(compute())
        detached = [tracer.follow(leaf.detach()) if _is_float_tensor(leaf) else leaf for leaf in leaves]
        detached_outputs[call] = detached
        return tree_unflatten([leaf.clone() if _is_float_tensor(leaf) else leaf for leaf in detached], spec)

    with tracing(trial_module, with_autograd) as tracer, watcher.with_handler(detach_outputs):
        nodes = nodes_up_to(tracer.node_of(trial_module(x[:2].clone()).sum()))
    reached = {id(node.variable) for node in nodes if hasattr(node, "variable")}
    is_read = {
        call: any(not _is_float_tensor(leaf) or id(leaf) in reached for leaf in leaves)
        for call, leaves in detached_outputs.items()
    }
    frozen = FrozenLayers(is_read if any(is_read.values()) else {})
    frozen.draws = not without_dropout and _draws_random_numbers(watcher, trial_module, x[:2], [*is_read])
    return frozen


def _is_float_tensor(leaf: object) -> TypeGuard[Tensor]:
    return isinstance(leaf, Tensor) and leaf.is_floating_point()


def _draws_random_numbers(
    watcher: FrozenLayers, trial_module: nn.Module, x: Tensor, calls: Sequence[LayerCall]
) -> bool:
    """Whether a training pass draws random numbers up to the last of the calls."""
    before = generator_state(x.device)
    has_drawn = False

    def compare_generator(call: LayerCall, compute: Compute, inputs: object) -> Any:
        nonlocal has_drawn
        outputs = compute()
        has_drawn |= call in calls and before != generator_state(x.device)
        return outputs

    trial_module.train()
    with torch.no_grad(), watcher.with_handler(compare_generator):
        trial_module(x.clone())
    return has_drawn


def _gives_same_outputs(frozen: FrozenLayers, module: nn.Module, x: Tensor, without_dropout: bool) -> bool:
    """Return whether the module gives the same outputs with the cache, even after training has changed it."""
    plain, cached = copy_module(module), copy_module(module)
    if without_dropout and frozen.calls:
        frozen.watch(plain, {call.path for call in frozen.calls}, without_dropout)
    frozen.install(cached, without_dropout)
    for round in range(2):
        for training in (False, *([] if frozen.draws else [True])):
            outputs = []
            for each in (plain, cached):
                seed_rng(round)
                with torch.no_grad():
                    outputs.append(each.train(training)(x.clone()))
            tolerance = 1e-4 * float(outputs[0].abs().max())
            if not torch.allclose(outputs[0], outputs[1], rtol=1e-3, atol=tolerance):
                return False
        for parameter in (*plain.parameters(), *cached.parameters()):
            if parameter.requires_grad:
                parameter.data = 0.01 - parameter.data  # so different that a trained layer would choose otherwise
    frozen.size_bytes = frozen.cache.size_bytes // len(x)
    return True
