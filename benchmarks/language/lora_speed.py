"""Federated rounds of LoRA beside a plain loop with transformers and peft, each in a process of its own."""

import json
import sys
import tempfile
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from statistics import median
from time import process_time
from typing import Any

import torch
from torch.utils.data import TensorDataset

from benchmarks.helpers.harness import measured, table
from benchmarks.language.one_client import peak_gb
from benchmarks.language.setting import ALPHA, BATCH, RANK, TARGETS, dataset, model_name, problems

CLIENTS, ROUNDS, STEPS, LR = 2, 2, 2, 1e-3
IMAGES, CLASSES = 8, 10
"""A client holds one batch, so that all systems take the same batches."""

SYSTEMS = {"plain": "plain loop", "name": "fedgen, by name", "object": "fedgen, peft object"}
REPEATS = {"plain": 5, "name": 5, "object": 2}
TASKS = {"chat": "SmolLM2-135M", "images": "ResNet-18"}


def lora_speed(seeds: list[int], tiny: bool) -> str:
    """CPU seconds of the rounds and peak memory of the process: the median and the range of the repeats."""
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        for task, title in TASKS.items():
            model = model_name(Path(folder), tiny) if task == "chat" else _resnet(Path(folder), tiny)
            results: dict[str, list[dict[str, float]]] = {system: [] for system in SYSTEMS}
            for repeat in range(1 if tiny else max(REPEATS.values())):
                for system in (each for each in SYSTEMS if repeat < REPEATS[each]):
                    own = results[system]
                    own.append(
                        measured(Path(sys.executable), __name__, system, task, model, str(int(tiny)), stubs=False)
                    )
                    print(task, system, own[-1], file=sys.stderr, flush=True)
            for system, own in results.items():
                cells = [cell for key in ("rounds_s", "peak_gb") for cell in _cells(key, own, results["plain"])]
                rows.append([title, SYSTEMS[system], *cells])
    return table(("model", "system", "CPU seconds", "ratio", "peak GB", "ratio"), rows)


def _cells(key: str, results: list[dict[str, float]], plain: list[dict[str, float]]) -> tuple[str, str]:
    values = [each[key] for each in results]
    digits = 1 if key == "rounds_s" else 2
    ratio = median(values) / median(each[key] for each in plain)
    return f"{median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})", f"{ratio:.2f}"


def _resnet(folder: Path, tiny: bool) -> str:
    if not tiny:
        return "microsoft/resnet-18"
    transformers: Any = import_module("transformers")
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1], layer_type="basic")
    transformers.ResNetForImageClassification(config).save_pretrained(folder / "resnet")
    (folder / "resnet" / "preprocessor_config.json").write_text('{"size": 16}')
    return str(folder / "resnet")


def _images(count: int, tiny: bool) -> TensorDataset:
    """Return random images, whose values do not affect the time."""
    side = 16 if tiny else 224
    return TensorDataset(torch.rand(count, 3, side, side), torch.arange(count) % CLASSES)


def _peft_model(task: str, name: str) -> Any:
    transformers: Any = import_module("transformers")
    peft: Any = import_module("peft")
    if task == "chat":
        base = transformers.AutoModelForCausalLM.from_pretrained(name, dtype="float32")
        return peft.get_peft_model(base, peft.LoraConfig(r=RANK, lora_alpha=ALPHA, target_modules=TARGETS))
    loader = transformers.AutoModelForImageClassification
    base = loader.from_pretrained(name, num_labels=CLASSES, ignore_mismatched_sizes=True)
    config = peft.LoraConfig(r=RANK, lora_alpha=ALPHA, target_modules=["convolution"], modules_to_save=["classifier"])
    return peft.get_peft_model(base, config)


def _with_fedgen(task: str, model: dict[str, Any], tiny: bool) -> float:
    """Run the experiment. The time includes two evaluations of one sample, and the memory also saving the model."""
    from fedgen import Experiment, Observer, RoundRecord, run

    stamps = []

    class Clock(Observer):
        def start(self, plan: object) -> None:
            stamps.append(process_time())

        def round(self, record: RoundRecord) -> None:
            stamps.append(process_time())

    with tempfile.TemporaryDirectory() as folder:
        data: dict[str, Any]
        if task == "chat":
            data = dataset(Path(folder), problems("train", tiny)[: CLIENTS * BATCH], problems("validation", tiny)[:1])
        else:
            data = {"train": _images(CLIENTS * IMAGES, tiny), "test": _images(1, tiny)}
        size = BATCH if task == "chat" else IMAGES
        shards = [[*range(client * size, (client + 1) * size)] for client in range(CLIENTS)]
        experiment = Experiment(
            data={"dataset": data, "partition": shards, "validation": 0.0},
            model=model,
            training={"epochs": STEPS, "batch_size": size, "optimizer": {"name": "adam", "lr": LR}},
            federation={"rounds": ROUNDS, "evaluate_every": ROUNDS},
            runtime={"backend": "serial"},
            tracking={"report": False},
        )
        run(experiment, Path(folder, "run"), observers=[Clock()])
    return stamps[-1] - stamps[0]


def _by_name(task: str, name: str, tiny: bool) -> float:
    targets = TARGETS if task == "chat" else ["convolution"]
    lora = {"name": "lora", "rank": RANK, "alpha": ALPHA, "target_modules": targets}
    return _with_fedgen(task, {"name": name, "trained": lora}, tiny)


def _as_object(task: str, name: str, tiny: bool) -> float:
    return _with_fedgen(task, {"name": _peft_model(task, name)}, tiny)


def _chat_batches(name: str, tiny: bool) -> list[dict[str, Any]]:
    """Return one batch for each client, padded to its longest sample."""
    transformers: Any = import_module("transformers")
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    samples = []
    for record in problems("train", tiny)[: CLIENTS * BATCH]:
        messages = [{"role": "user", "content": record["question"]}, {"role": "assistant", "content": record["answer"]}]
        start = len(tokenizer.apply_chat_template(messages[:1], add_generation_prompt=True)["input_ids"])
        tokens = tokenizer.apply_chat_template(messages)["input_ids"]
        samples.append({"input_ids": tokens, "labels": [-100] * start + tokens[start:]})
    collate = transformers.DataCollatorForSeq2Seq(tokenizer)
    return [{**collate(samples[first : first + BATCH]), "use_cache": False} for first in range(0, len(samples), BATCH)]


def _plain_loop(task: str, name: str, tiny: bool) -> float:
    """Run FedAvg of the adapters. Frozen BatchNorm layers keep their statistics, as in fedgen."""
    model = _peft_model(task, name).train(task == "chat")
    if task == "chat":
        batches = _chat_batches(name, tiny)
    else:
        batches = [
            dict(zip(("pixel_values", "labels"), _images(IMAGES, tiny).tensors, strict=True)) for _ in range(CLIENTS)
        ]
    trained = {key: weight for key, weight in model.named_parameters() if weight.requires_grad}
    common = {key: weight.detach().clone() for key, weight in trained.items()}
    began = process_time()
    for _ in range(ROUNDS):
        updates = []
        for batch in batches:
            model.load_state_dict(common, strict=False)
            optimizer = torch.optim.Adam(trained.values(), lr=LR)
            for _ in range(STEPS):
                model(**batch).loss.backward()
                optimizer.step()
                optimizer.zero_grad()
            updates.append({key: weight.detach().clone() for key, weight in trained.items()})
        common = {key: torch.stack([update[key] for update in updates]).mean(0) for key in common}
    return process_time() - began


MEASUREMENTS: dict[str, Callable[[str, str, bool], float]] = {
    "plain": _plain_loop,
    "name": _by_name,
    "object": _as_object,
}

if __name__ == "__main__":
    system, task, name, is_tiny = sys.argv[1:]
    print(json.dumps({"rounds_s": MEASUREMENTS[system](task, name, is_tiny == "1"), "peak_gb": peak_gb()}))
