"""Returns the generator of a GAN as a torch module, and checks it against the samples that the run evaluates."""

from dataclasses import dataclass

import torch
from torch import Tensor, nn

from fedgen.basics.scaling import Scaling
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.custom.module_copy import deep_copy
from fedgen.custom.tracebacks import format_exception
from fedgen.federation import Federation
from fedgen.generative.custom_networks import PlainGenerator
from fedgen.generative.gan import SampleForm
from fedgen.generative.module_tensors import load_into
from fedgen.generative.sampling import Sampler
from fedgen.machine.random_generator import evaluating, own_global_generators, seed_global_generators
from fedgen.server.run.best_round import generators_of
from fedgen.server.store.checkpoint import RunState

CHECKED = 8
"""The number of samples that the last check compares."""

TOLERANCE = 0.02


@dataclass(frozen=True)
class ToDataUnits:
    """A forward hook that applies `model.output`, and undoes `data.standardise`."""

    form: SampleForm
    scaling: Scaling | None

    def __call__(self, module: nn.Module, inputs: object, outputs: Tensor) -> Tensor:
        x = self.form.to_range(module, outputs)
        if self.scaling is None:
            return x
        return self.scaling.on(x.device).restored(x.reshape(len(x), *self.form.shape)).reshape(x.shape).to(x.dtype)


def generator_module(sampler: Sampler) -> nn.Module:
    """Copy the first of a sampler's generators to the host, as the class that the experiment has named."""
    generator = deep_copy(sampler.generator).cpu()
    load_into(generator, sampler.tensors[0])
    module = generator.module if isinstance(generator, PlainGenerator) else generator
    if sampler.form.output != "linear" or sampler.scaling is not None:
        module.register_forward_hook(ToDataUnits(sampler.form, sampler.scaling))
    return module.eval()


def generator_mismatch(federation: Federation, run_state: RunState) -> str:
    """Say how the samples of `result.model()` differ from those that the run has evaluated; "" if they do not."""
    generators = generators_of(federation, run_state)
    sampler = generators and generators.with_scaling(federation.dataset.scaling).sampler(federation.learner.model)
    if not isinstance(sampler, Sampler):
        return ""
    z = torch.randn(CHECKED, sampler.form.latent, generator=torch.Generator().manual_seed(0))
    y = torch.arange(CHECKED) % len(federation.dataset.classes)
    module = generator_module(sampler)
    evaluated = _evaluated_samples(sampler, z, y, seed=0)
    if not _is_close(_evaluated_samples(sampler, z, y, seed=1), evaluated):
        return ""  # it draws noise of its own
    inner = sampler.generator
    try:
        with torch.no_grad(), own_global_generators(), cuda_as_host(federation.experiment.training.on_gpu):
            returned = inner.inputs.call(module, z, y) if isinstance(inner, PlainGenerator) else module(z, y)
    except Exception as error:
        raise_if_bug()
        return f"result.model() fails on latent vectors ({format_exception(error)})"
    if _is_close(returned.reshape(evaluated.shape), evaluated):
        return ""
    return (
        "result.model() gives other samples than those that were evaluated; check that the generator keeps all its "
        "state in state_dict()"
    )


def _evaluated_samples(sampler: Sampler, z: Tensor, y: Tensor, seed: int) -> Tensor:
    load_into(sampler.generator, sampler.tensors[0])
    with torch.no_grad(), own_global_generators(), evaluating(sampler.generator):
        seed_global_generators(seed)
        x = sampler.form.generate(sampler.generator, z.to(sampler.device), y.to(sampler.device)).cpu()
    return x if sampler.scaling is None else sampler.scaling.restored(x)


def _is_close(found: Tensor, expected: Tensor) -> bool:
    scale = float(expected.nan_to_num(0, 0, 0).abs().max())
    return torch.allclose(found.to(expected), expected, TOLERANCE, TOLERANCE * scale + 1e-6, equal_nan=True)
