"""Models of peft and bitsandbytes as their users load them, and the example for a 7B model with a tiny one."""

import warnings
from functools import partial

import peft
import torch
import transformers
from paths import ROOT
from torch.utils._pytree import tree_map_only

from fedgen import Experiment
from fedgen.server.experiment_file import load_experiment

TARGETS = ["q_proj", "v_proj"]
NF4 = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True}
LOADING = {
    "float32": {},
    "bfloat16": {"dtype": torch.bfloat16},
    "float16": {"dtype": torch.float16},
    "4-bit": {"quantization_config": NF4},
    "4-bit-in-bfloat16": {"quantization_config": NF4 | {"bnb_4bit_quant_storage": torch.bfloat16}},  # as for FSDP
    "fp4": {"quantization_config": {"load_in_4bit": True}},
    "8-bit": {"quantization_config": {"load_in_8bit": True}},
}
KERNELS = ("quantize_4bit", "dequantize_4bit", "quantize_blockwise", "dequantize_blockwise")
TOKENS = torch.randint(4, 21, (12, 6), generator=torch.Generator().manual_seed(0))


def load_base(folder, kind="float32", device="cpu"):
    settings = dict(LOADING[kind])
    if "quantization_config" in settings:
        settings["quantization_config"] = transformers.BitsAndBytesConfig(**settings["quantization_config"])
    loader = transformers.AutoModelForCausalLM
    model = loader.from_pretrained(str(folder), use_kernels=False, device_map=device, **settings)
    for layer in model.modules():
        if hasattr(layer, "support_avx512bf16_for_cpu"):  # that kernel rounds to bfloat16
            layer.support_avx512bf16_for_cpu = False
    return model


def load_with_lora(folder, kind="float32", device="cpu"):
    config = peft.LoraConfig(r=4, target_modules=TARGETS, task_type="CAUSAL_LM")
    return peft.get_peft_model(load_base(folder, kind, device), config)


def compute_loss(model, batch):
    return model(input_ids=batch["ids"], labels=batch["ids"]).loss


def with_own_loss(model, /, **tables):
    """Two clients train for a round on `TOKENS`, whose last four are the test set."""
    samples = [{"ids": ids} for ids in TOKENS]
    data = {"dataset": {"train": samples[:8], "test": samples[8:]}, "clients": 2, "partition": "iid", "validation": 0.0}
    return Experiment(
        data=data,
        model=model,
        training={"compute_loss": compute_loss, "batch_size": 4, "optimizer": {"name": "sgd", "lr": 0.1}},
        federation={"rounds": 1, "cohort": 1.0},
        runtime={"backend": "serial"},
        tracking={"report": False},
    ).replace(**tables)


def emulate_kernels():
    """Give emulated GPUs the kernels of bitsandbytes. Like the real ones, they allocate only their results.

    They stay for as long as the returned library does.
    """
    import bitsandbytes  # noqa: F401, it defines the operations

    def on_host(operation, *arguments, **options):
        device = arguments[0].device
        arguments, options = tree_map_only(torch.Tensor, torch.Tensor.cpu, (arguments, options))
        return tree_map_only(torch.Tensor, lambda result: result.to(device), operation(*arguments, **options))

    def product(x, codes, shape, scales, blocksize, kind, bias=None, *nested, **named):
        dequantised = x.new_empty(shape)  # noqa: F841, as for a batch on a real GPU
        return on_host(
            torch.ops.bitsandbytes.gemm_4bit, x, codes, shape, scales, blocksize, kind, bias, *nested, **named
        )

    library = torch.library.Library("bitsandbytes", "IMPL")
    kernels = {name: partial(on_host, getattr(torch.ops.bitsandbytes, name)) for name in KERNELS}
    with warnings.catch_warnings(action="ignore"):
        for name, kernel in (kernels | {"gemm_4bit": product}).items():
            library.impl(name, kernel, "CUDA", allow_override=True)
    return library


def tiny_7b_example(folder, device):
    """The example with the Llama of `save_language_models`, and its conversations in place of GSM8K."""
    changes = {
        "model.name": str(folder / "llama"),
        "data.dataset.train": "answers.csv",
        "data.dataset.test": "answers.csv",
        "training.device": device,
        "federation.rounds": 1,
        "runtime.data_dir": str(folder),
        "runtime.backend": "serial",
        "tracking.report": False,
    }
    rows = [f"w{number % 12} w{number % 5},w{number % 3}" for number in range(24)]
    (folder / "answers.csv").write_text("\n".join(["question,answer", *rows]))
    return load_experiment(ROOT / "examples/spsa-7b.toml", changes)
