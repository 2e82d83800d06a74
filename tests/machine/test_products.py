"""The oneDNN products, which these tests force on any processor, against torch's own."""

import copy
import os
import pickle
import sys
from importlib import import_module

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from released_code import call, extract_code
from torch import nn
from torch.nn import functional

from fedgen import resume, run
from fedgen.machine import products
from fedgen.machine.fast_layers import fast_layers
from fedgen.machine.products import TILE_ROWS, linear
from fedgen.models.activation_checkpointing import checkpoint_blocks
from fedgen.models.lora import Lora

pytestmark = pytest.mark.skipif(not torch.backends.mkldnn.is_available(), reason="torch was built without oneDNN")

ROWS, WIDE = 32, 384


@pytest.fixture
def kernel_calls(monkeypatch):
    """Force the fast path, and list the shapes of its inputs."""
    calls, kernel = [], products._kernel

    def counted(x, weight, bias=None):
        calls.append((*x.shape, len(weight)))
        return kernel(x, weight, bias)

    monkeypatch.setattr(products, "processor_gains", lambda: True)
    monkeypatch.setattr(products, "_kernel", counted)
    return calls


def outputs_and_gradients(function, x, *parameters):
    outputs = function(x).relu_()  # in place, as a module may
    return outputs, torch.autograd.grad(
        outputs.square().mean(), [each for each in (x, *parameters) if each.requires_grad]
    )


@settings(deadline=None)
@given(
    st.sampled_from([(), (1,), (3, 7), (64,), (5, 103), (2700,)]),
    st.sampled_from([(384, 384), (70, 2000), (2100, 65)]),
    st.tuples(st.booleans(), st.booleans(), st.booleans()),
)
def test_outputs_and_gradients_equal_those_of_torch(rows, shape, options):
    is_transposed, trains_weight, has_bias = options
    x = torch.randn(*rows, shape[1], requires_grad=True)
    weight = (torch.randn(shape[::-1]).T if is_transposed else torch.randn(shape)).div(30).requires_grad_(trains_weight)
    biases = [torch.full(shape[:1], 9.0, requires_grad=True)] * has_bias
    with pytest.MonkeyPatch.context() as patch, products.with_one_kernel_per_weight():
        patch.setattr(products, "processor_gains", lambda: True)
        assert "_Linear" in linear(x, weight).grad_fn.name()
        found = outputs_and_gradients(lambda x: linear(x, weight, *biases), x, weight, *biases)
    expected = outputs_and_gradients(lambda x: functional.linear(x, weight, *biases), x, weight, *biases)
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(
    ("vendor", "capability", "gains"),
    [("AuthenticAMD", "AVX512", True), ("AuthenticAMD", "AVX2", False), ("GenuineIntel", "AVX512", False)],
)
def test_only_amd_with_avx512_takes_the_kernel(vendor, capability, gains, monkeypatch):
    monkeypatch.setattr(products, "processor_vendor", lambda: vendor)
    monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: capability)
    assert products.processor_gains.__wrapped__() == gains


def test_thousands_of_lengths_give_the_kernel_few_shapes():
    sizes = {len(tile) for rows in range(1, 5000) for tile in products._tiles(torch.empty(rows, 1))}
    assert sizes == set(TILE_ROWS)


def test_a_frozen_layer_keeps_no_inputs(kernel_calls):
    x = torch.randn(ROWS, WIDE, requires_grad=True)
    saved = []
    with torch.autograd.graph.saved_tensors_hooks(lambda each: saved.append(each.shape) or each, lambda each: each):
        linear(x, torch.randn(WIDE, WIDE))
    assert saved == [(WIDE, WIDE)]


def test_checkpointed_blocks_are_recomputed_with_the_kernel(kernel_calls):
    module, x = nn.Sequential(nn.Sequential(nn.Linear(WIDE, WIDE), nn.Tanh())), torch.randn(ROWS, WIDE)
    expected = torch.autograd.grad(module(x).sum(), [*module.parameters()])
    checkpoint_blocks(module)
    with fast_layers(module):
        found = torch.autograd.grad(module(x).sum(), [*module.parameters()])
    torch.testing.assert_close(found, expected)
    assert len(kernel_calls) == 3  # twice forward, and the gradient of the weight


def second_derivative(layer, x):
    (slope,) = torch.autograd.grad(layer(x.requires_grad_()).tanh().sum(), x, create_graph=True)
    return torch.autograd.grad(slope.square().sum(), layer.weight)


def under_autocast(layer, x):
    with torch.autocast("cpu", torch.bfloat16):
        return layer(x)


def test_double_backward_gives_torchs_result(kernel_calls):
    layer, x = nn.Linear(WIDE, WIDE), torch.randn(ROWS, WIDE)
    expected = second_derivative(layer, x)
    with fast_layers(layer):
        torch.testing.assert_close(second_derivative(layer, x), expected)


ORDINARY = {
    "vmap": lambda layer, x: torch.func.vmap(layer)(x),
    "jvp": lambda layer, x: torch.func.jvp(layer, (x,), (x,)),
    "autocast": under_autocast,
    "float64": lambda layer, x: layer.double()(x.double()),
    "compile": pytest.param(lambda layer, x: torch.compile(layer, backend="eager")(x), marks=pytest.mark.ci),
}


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:.*torch.jit")  # in torch's jvp
@pytest.mark.parametrize("call", ORDINARY.values(), ids=ORDINARY)
def test_transformed_calls_take_the_ordinary_path(call, kernel_calls):
    layer, x = nn.Linear(WIDE, WIDE), torch.randn(ROWS, WIDE)
    with fast_layers(layer):
        found = call(layer, x)
    torch.testing.assert_close(found, call(layer, x), rtol=0, atol=0)
    assert not kernel_calls


def test_torchs_switch_turns_the_kernel_off(kernel_calls):
    x, weight = torch.randn(ROWS, WIDE), torch.randn(WIDE, WIDE)
    with torch.backends.mkldnn.flags(enabled=False, allow_tf32=None):
        products.linear(x, weight)
        assert (kernel_calls, products.kernel_name()) == ([], products.PLAIN_KERNEL)
    products.linear(x, weight)
    assert kernel_calls


class Doubled(nn.Linear):
    def forward(self, x):
        return 2 * functional.linear(x, self.weight)


def test_custom_and_small_layers_take_the_ordinary_path(kernel_calls):
    patched = nn.Linear(WIDE, WIDE)
    patched.forward = own = lambda x: functional.linear(x, patched.weight)
    module = nn.Sequential(Doubled(WIDE, WIDE), patched, nn.Linear(WIDE, 128), nn.Linear(128, 10))
    with fast_layers(module):
        module(torch.randn(ROWS, WIDE))
    assert not kernel_calls
    assert patched.forward is own


@pytest.mark.parametrize(("rows", "inputs", "outputs"), [(10, 784, 200), (4, 512, 512), (1, 2048, 4096)])
def test_a_small_batch_takes_the_ordinary_path(rows, inputs, outputs, kernel_calls):
    linear(torch.ones(rows, inputs), torch.ones(outputs, inputs))
    assert not kernel_calls


def test_no_trace_is_left_in_the_module_its_copies_or_torch(kernel_calls):
    module, x = nn.Sequential(nn.Linear(WIDE, WIDE)), torch.randn(ROWS, WIDE)
    before = set(vars(module[0]))
    with fast_layers(module):
        functional.linear(x, module[0].weight)
        pickled, duplicate = pickle.dumps(module), copy.deepcopy(module)
        nn.init.zeros_(duplicate[0].weight)
        assert torch.equal(duplicate(x)[0], duplicate[0].bias)
        assert not kernel_calls
        module(x)
    assert kernel_calls == [(ROWS, WIDE, WIDE)]
    assert b"fedgen" not in pickled
    assert set(vars(module[0])) == before


def gpt2():
    import transformers

    config = transformers.GPT2Config(vocab_size=50, n_embd=WIDE, n_layer=1, n_head=2, bos_token_id=1, eos_token_id=1)
    return transformers.GPT2LMHeadModel(config).eval()


def with_our_lora(module):
    Lora(target_modules=["c_attn"]).choose(module)
    return module


def with_lora_of_peft(module):
    import peft

    return peft.get_peft_model(module, peft.LoraConfig(target_modules=["c_attn"], fan_in_fan_out=True)).eval()


@pytest.mark.needs("hub")
@pytest.mark.parametrize("adapt", [lambda module: module, with_our_lora, with_lora_of_peft])
def test_conv1d_and_adapted_layers_take_the_kernel(adapt, kernel_calls):
    module, ids = adapt(gpt2()), torch.randint(50, (2, 16))
    trained = [each for each in module.parameters() if each.requires_grad]
    expected = outputs_and_gradients(lambda ids: module(ids).logits.clone(), ids, *trained)
    with fast_layers(module):
        module(ids)
        assert [outputs for *_, outputs in kernel_calls] == [3 * WIDE, WIDE, 4 * WIDE, WIDE]
        found = outputs_and_gradients(lambda ids: module(ids).logits.clone(), ids, *trained)
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-5)


def frozen_body():
    body = nn.Sequential(nn.Flatten(), nn.Linear(64, 2048), nn.ReLU(), nn.Linear(2048, 64))
    return nn.Sequential(body.requires_grad_(False), nn.Linear(64, 10))


@pytest.mark.ci
def test_a_hash_does_not_depend_on_the_cache_of_frozen_layers(tiny, kernel_calls, tmp_path):
    def sha256(name, folder):
        model = {"name": f"{__name__}:frozen_body", "frozen_dropout": False}
        experiment = tiny(model=model, runtime={"data_dir": str(tmp_path / folder)})
        return run(experiment, tmp_path / name).sha256

    empty = sha256("empty", "cache")
    assert (4, 64, 2048) in kernel_calls
    assert sha256("warm", "cache") == empty
    with products.with_plain_products():
        sha256("plain", "other")
    assert sha256("after plain", "other") == empty
    assert len(list((tmp_path / "other/frozen").glob("*.sqlite"))) == 2


def encoder():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 2048), nn.Tanh(), nn.Linear(2048, 64))


@pytest.mark.ci
@pytest.mark.parametrize("has_statistics", [True, False])
def test_a_run_on_embeddings_of_the_plain_kernel_resumes(has_statistics, tiny, kernel_calls, tmp_path, monkeypatch):
    dataset = {"name": "encoded", "dataset": "digits", "encoder": f"{__name__}:encoder"}
    experiment = tiny(data={"dataset": dataset}, runtime={"data_dir": str(tmp_path)})
    with monkeypatch.context() as patch:
        patch.setattr(products, "processor_gains", lambda: False)
        if not has_statistics:  # as up to version 0.7
            patch.setattr("fedgen.server.run.resuming.run_record.embedding_record", lambda dataset: {})
        run(experiment, tmp_path / "run")
    assert not kernel_calls
    assert resume(tmp_path / "run", rounds=3).state == "completed"
    assert kernel_calls, "embeddings of the other kernel are not reused"


CACHING = """
import fedgen
from torch import nn


def encoder():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 2048), nn.Tanh(), nn.Linear(2048, 64))


def frozen_body():
    return nn.Sequential(encoder().requires_grad_(False), nn.Linear(64, 10))


def run(kind, folder, data_dir):
    dataset = {"name": "encoded", "dataset": "digits", "encoder": "caching:encoder"}
    model = {"name": "caching:frozen_body", "frozen_dropout": False}
    experiment = fedgen.Experiment(
        data={"clients": 4, "dataset": dataset if kind == "encoded" else "digits"},
        model=model if kind == "frozen" else {},
        federation={"rounds": 2},
        runtime={"backend": "serial", "data_dir": str(data_dir)},
        tracking={"report": False},
    )
    return fedgen.run(experiment, folder, progress=False)
"""


@pytest.mark.release
def test_the_caches_of_0_10_change_no_hash_and_its_runs_resume(kernel_calls, user_module, tmp_path, tmp_path_factory):
    user_module("caching", CACHING)
    program = "import caching\nfor kind in 'encoded', 'frozen': caching.run(kind, f'stored {kind}', 'old')"
    environment = os.environ | {"PYTHONPATH": str(extract_code("424ba8fc", tmp_path_factory))}
    call(sys.executable, "-c", program, cwd=tmp_path, env=environment)
    caching = import_module("caching")
    for kind in "encoded", "frozen":
        stored = {*(tmp_path / "old" / kind).iterdir()}
        assert stored
        hashes = {
            caching.run(kind, tmp_path / f"{kind} {cache}", tmp_path / cache).sha256 for cache in ("old", "empty")
        }
        assert len(hashes) == 1
        assert {*(tmp_path / "old" / kind).iterdir()} > stored
        assert resume(tmp_path / f"stored {kind}", rounds=3).state == "completed"
