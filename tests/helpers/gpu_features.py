"""The features that pass samples through a model outside of training, as experiments of some `scale` on GPUs."""

import os
from functools import partial

import counted_passes
import peft
import torch
import transformers
from counted_passes import Counted, Discriminator, Generator
from language_models import VOCABULARY, conversations, save_language_models, word_tokenizer, write_jsonl
from on_gpus import completed
from saved_models import save_models
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import fedgen
from fedgen.judging.copying_and_collapse import SEARCHED

SAMPLES = 40


def save_files(folder):
    """Save the pretrained models. The weights of "wide" outweigh all else on a GPU."""
    from sentence_transformers import SentenceTransformer

    for part in ("language", "others"):
        (folder / part).mkdir()
    save_language_models(folder / "language")
    save_models(folder / "others")
    SentenceTransformer(str(folder / "others/bert"), device="cpu").save(
        str(folder / "sentences"), create_model_card=False
    )
    sizes = {"hidden_size": 1024, "intermediate_size": 8192, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=len(VOCABULARY), pad_token_id=0, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "wide")
    word_tokenizer().save_pretrained(folder / "wide")
    return folder


def images(scale, channels=1):
    x = torch.rand(2 * SAMPLES * scale, channels, 8, 8, generator=torch.Generator().manual_seed(scale))
    train, test = map(TensorDataset, x.chunk(2), (torch.arange(len(x)) % 2).chunk(2), strict=True)
    return {"train": train, "test": test}


def chats(folder, scale, count=SAMPLES):
    path = write_jsonl(folder / f"chats-{scale}.jsonl", [{"messages": each} for each in conversations(count * scale)])
    return {"dataset": {"name": "chat", "train": path, "test": path}}


def texts(folder, scale, **dataset):
    rows = [f"{' '.join(['the', 'cat', 'a'][: 1 + n % 3] * (1 + n % 4))},{'xy'[n % 2]}" for n in range(SAMPLES * scale)]
    (path := folder / f"texts-{scale}.csv").write_text("\n".join(["text,category", *rows]))
    return {"dataset": {"train": str(path), "test": str(path), **dataset}}


def evaluate(model, loader, context):
    return {"loss": sum(float(compute_loss(model, [each.to(context.device) for each in batch])) for batch in loader)}


def compute_loss(model, batch):
    x, y = batch
    if x.is_floating_point():
        return cross_entropy(model(x), y)
    return cross_entropy(model(input_ids=x).logits.flatten(0, 1), y.flatten())


def load(folder, device="cpu"):
    base = transformers.AutoModelForCausalLM.from_pretrained(folder, use_kernels=False).to(device)
    return peft.get_peft_model(base, peft.LoraConfig(r=1, target_modules=["q_proj"]))


def gan(scale, **method):
    model = {"name": "gan", "generator": Generator, "discriminator": Discriminator, "latent": 8}
    training = {"method": {"name": "fedsyn", "classifiers": ["knn"], **method}}
    return {"data": images(scale), "model": model, "training": training, "tracking": {"report": True}}


FEATURES = {
    "test_loop": lambda folder, scale: {
        "data": images(scale),
        "model": {"name": partial(Counted, 64, 2)},
        "training": {"evaluate": evaluate},
    },
    "chat_with_loss_and_test_loop": lambda folder, scale: {
        "data": chats(folder, scale),
        "model": {"name": str(folder / "language/llama"), "trained": "lora"},
        "training": {"compute_loss": compute_loss, "evaluate": evaluate},
    },
    "object": lambda folder, scale: {"data": chats(folder, scale), "model": {"name": load(folder / "language/llama")}},
    "custom_encoder": lambda folder, scale: {"data": {**images(scale), "encoder": Counted(64, 4)}},
    "ggeur": lambda folder, scale: {
        "data": {**images(scale, channels=3), "encoder": str(folder / "others/vit")},
        "training": {"wrappers": [{"name": "ggeur", "target": 30, "start": "none"}]},
    },
    "text_encoder": lambda folder, scale: {
        "data": texts(folder, scale, name="text", encoder=str(folder / "sentences"))
    },
    "gan_with_encoder_and_report": lambda folder, scale: gan(scale, encoder=nn.Sequential(Counted(64, 4))),
    "prompt": lambda folder, scale: {
        "data": texts(folder, scale, name="tokenised", length=16),
        "model": {"name": str(folder / "language/llama"), "prompt": "{text} w1 {gap}", "words": ["w2", "w3"]},
        "training": {"method": "spsa", "optimizer": {"lr": 0.01}, "steps": None},
    },
    "shifts": lambda folder, scale: {
        "data": chats(folder, scale),
        "model": {"name": str(folder / "language/llama"), "trained": "shifts"},
        "training": {"method": "spsa", "optimizer": {"lr": 0.01}, "steps": None},
    },
}

LARGE_MODELS = {
    "name": lambda folder: {"name": str(folder), "trained": {"name": "lora", "rank": 1, "target_modules": ["q_proj"]}},
    "function": lambda folder: {"name": partial(load, str(folder), "cuda")},
    "object": lambda folder: {"name": load(folder)},
}


def run_counted(tables, rounds, folder, runtime):
    """Run two blocks of clients, and return the samples by device and the most bytes on a GPU."""
    base = {
        "data": {"clients": 2, "partition": "iid", "validation": 0.0},
        "model": {"name": "logistic"},
        "training": {"device": "cuda", "block": 1, "steps": 1, "batch_size": 64},
        "federation": {"rounds": rounds, "cohort": 1.0},
        "runtime": {**runtime, "send": ["counted_passes", counted_passes.LOG], "data_dir": str(folder)},
        "tracking": {"report": False},
    }
    folder.mkdir()
    with counted_passes.count_passes(folder / "passes"):
        try:
            experiment = fedgen.Experiment(**{name: base[name] | tables.get(name, {}) for name in base})
            result = completed(fedgen.run(experiment, folder / "run"))
        finally:
            del os.environ[counted_passes.LOG]
    assert not [warning for warning in result.warnings if "CPU" in warning]
    return counted_passes.read_log(folder / "passes")


def check_cpu_passes(feature, files, folder, runtime):
    """With twice the samples and rounds, GPUs get more samples, and CPUs do not.

    The last check of a GAN for copies draws a fixed number of samples on the coordinator.
    """
    small, large = (
        run_counted(FEATURES[feature](files, scale), scale, folder / str(scale), runtime)[0] for scale in (1, 2)
    )
    assert large["cuda"] > small["cuda"] > 0
    assert large["cpu"] <= small["cpu"] < (SEARCHED + 300 if feature.startswith("gan") else SAMPLES)


def check_gpu_memory(form, files, folder, runtime):
    """A GPU holds the weights once, whenever the model is called: in the trials, in training and in the test loop."""
    tables = {"data": chats(files, 1, count=2), "model": LARGE_MODELS[form](files / "wide")}
    _, most_bytes = run_counted(tables | {"training": {"evaluate": evaluate}}, 1, folder / "run", runtime)
    assert 1 <= most_bytes / (files / "wide/model.safetensors").stat().st_size < 1.5  # with the workspaces of cuBLAS
