"""Finds the layer whose output a module returns, regardless of the order in which layers were created."""

from collections.abc import Callable, Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass, field

from torch import Tensor, nn
from torch.autograd.graph import Node

from fedgen.basics.debugging import skipped_when_debugging
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.custom.module_copy import deep_copy
from fedgen.custom.weight_copies import converted_weights, runs_only_library_code
from fedgen.machine.device import HOST
from fedgen.machine.random_generator import isolated_rng
from fedgen.models.hub.task_modules import LanguageModel, without_wrapper
from fedgen.models.inspection.tracing import tracing
from fedgen.models.weightless_copies import fake_copy

FindLastLayer = Callable[[nn.Module], set[str]]
"""module -> names of the parameters of its last layer."""


@dataclass
class LastLayer:
    """Finds the last layer by running the first module on x[b, ...]; if `weightless`, on fake tensors.

    Without x, it is the layer that the module creates last. `choose` takes precedence, unless it finds nothing.
    With `is_legacy`, the trial misses layers that are called through closures, as the tensors of stored runs require.
    """

    x: Tensor | None
    names: set[str] = field(default_factory=set)
    weightless: bool = False
    with_autograd: bool = True
    choose: FindLastLayer | None = None
    is_legacy: bool = False

    def __call__(self, module: nn.Module) -> set[str]:
        if not self.names and self.choose is not None:
            self.names = self.choose(module)
        if not self.names:
            copy = fake_copy if self.weightless else self._copy_with_weights
            found = _vocabulary_layer(module) or _trace_output(module, self.x, copy, self.with_autograd)
            self.names = found or made_last(module)
        return self.names

    def _copy_with_weights(self, module: nn.Module) -> nn.Module:
        """Copy a module for the trial. The copy shares the memory of the weights if no layer may write to them."""
        shared_weights = {}
        if runs_only_library_code(without_wrapper(module)):
            shared_weights = converted_weights(module, module.parameters(), Tensor.detach)
        return deepcopy(module, shared_weights) if self.is_legacy else deep_copy(module, shared_weights)


def _vocabulary_layer(module: nn.Module) -> set[str]:
    """Return the parameter names of a language model's output layer; none for other modules."""
    layer = module.model.get_output_embeddings() if isinstance(module, LanguageModel) else None
    return next((_of(module, path) for path, part in module.named_modules() if part is layer), set())


def made_last(module: nn.Module) -> set[str]:
    """Names of the parameters of the layer that a module makes last, of those that have some."""
    owners = [name.rpartition(".")[0] for name, _ in module.named_parameters()]
    return _of(module, owners[-1]) if owners else set()


def _of(module: nn.Module, owner: str) -> set[str]:
    """Names of a layer's own parameters; of one that has none but shared ones, the names that these have elsewhere."""
    named = dict(module.named_parameters())
    of_owner = {name for name in named if name.rpartition(".")[0] == owner}
    shared = {id(each) for each in module.get_submodule(owner).parameters(recurse=False)}
    return of_owner or {name for name, each in named.items() if id(each) in shared}


@skipped_when_debugging(set())
def _trace_output(
    module: nn.Module, x: Tensor | None, copy: Callable[[nn.Module], nn.Module], with_autograd: bool
) -> set[str]:
    """Find the parameters of the layer nearest to the output in the traced graph; none if the trial on x fails."""
    if x is None:
        return set()

    layers: dict[Node, str] = {}  # a node of the graph -> the path of the layer whose output it is

    def make_hook(path: str) -> Callable[[nn.Module, object, object], None]:
        def note(layer: nn.Module, inputs: object, outputs: object) -> None:
            for tensor in _tensors(outputs):
                if (node := tracer.node_of(tensor)) is not None:
                    layers[node] = path

        return note

    # Run a copy of the module. Every weight requires a gradient there, so that frozen layers are in the graph too.
    try:
        tried = copy(module).eval()  # running it may change what it remembers
        device = next(tried.parameters()).device
        for parameter in tried.parameters():
            parameter.requires_grad_(parameter.is_floating_point())
        for path, layer in tried.named_modules():
            # Only layers that hold all their parameters themselves count, and not the containers around them.
            if [*layer.parameters()] and len([*layer.parameters()]) == len([*layer.parameters(recurse=False)]):
                layer.register_forward_hook(make_hook(path))
        on_host = cuda_as_host(device == HOST and copy is not fake_copy)
        with isolated_rng(), tracing(tried, with_autograd) as tracer, on_host:
            outputs = tried(x.to(device, copy=True))
    except Exception:  # other checks say what is wrong with it
        raise_if_bug()
        return set()

    # Search the graph breadth first, from the outputs backwards, until a level has a layer's output or a parameter.
    owners = {id(parameter): name.rpartition(".")[0] for name, parameter in tried.named_parameters()}
    level: set[Node | None] = {tracer.node_of(tensor) for tensor in _tensors(outputs)}
    seen = set[Node | None]({None})
    while level := level - seen:
        last = {layers[node] for node in level if node in layers}
        parameters = {id(getattr(node, "variable", None)) for node in level}  # in which the graph ends here
        last |= {owners[parameter] for parameter in parameters if parameter in owners}
        if last:  # several where their outputs are added up
            return {name for owner in last for name in _of(module, owner)}
        seen |= level
        level = {before for node in level if node is not None for before, _ in node.next_functions}
    return set()


def _tensors(value: object) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, Mapping):
        yield from _tensors(list(value.values()))
    elif isinstance(value, list | tuple):
        for part in value:
            yield from _tensors(part)
