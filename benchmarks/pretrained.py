"""CPU seconds of pretrained transformers in fedgen and in a plain loop, each in a process of its own.

Usage: python -m benchmarks.pretrained [--tiny] [--repeats N] [WORKLOAD ...]

One round is timed, in which two clients pass over their samples once with Adam or SPSA. The plain loop gets the same
tokenised samples. It pads each batch to its longest row, scores the same tokens, and uses torch's fused Adam. The
sorted loop forms its batches from samples of similar length, and so takes other steps. "Without oneDNN" is fedgen as
it runs on processors other than AMD's with AVX-512.
"""

import argparse
import csv
import gzip
import json
import random
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass, replace
from importlib import import_module
from multiprocessing import get_context
from pathlib import Path
from resource import RUSAGE_SELF, getrusage
from statistics import median
from time import process_time
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import TensorDataset

import fedgen
from benchmarks.helpers.harness import header, measured, table
from benchmarks.language.setting import model_name
from fedgen.federation import Federation
from fedgen.federation.samples import load_dataset
from fedgen.files.folders import data_folder
from fedgen.machine.products import with_plain_products
from fedgen.server.pools.pool import Interrupt, SerialPool
from fedgen.server.rounds.session import Session
from fedgen.server.run.loop_choice import loop_of
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.logs import Journal

MINILM, DISTILBERT = "sentence-transformers/all-MiniLM-L6-v2", "distilbert/distilbert-base-uncased"
ROBERTA, SMOLLM = "FacebookAI/roberta-base", "HuggingFaceTB/SmolLM2-135M-Instruct"
GPT2, DINO = "distilbert/distilgpt2", "facebook/dinov2-small"

CLIENTS, LR, RANK = 2, 5e-5, 8
SYSTEMS = ("plain", "sorted", "name", "object", "without_onednn")


@dataclass(frozen=True)
class Workload:
    """A model, its data, and the modules of its LoRA adapters. `task` is adam, spsa, evaluation or embedding."""

    title: str
    model: str
    data: str
    lora: tuple[str, ...] = ()
    task: str = "adam"
    batch_size: int = 32
    steps: int = 6

    @property
    def warms_up(self) -> bool:
        """Whether the steps are so short that the first ones, which prepare kernels and memory, are not timed."""
        return self.task == "adam" and self.steps > 2

    @property
    def systems(self) -> list[str]:
        sorts = self.data in ("banking77", "sst2") and self.task == "adam"
        left_out = {"sorted": not sorts, "object": self.task == "embedding"}
        return [system for system in SYSTEMS if not left_out.get(system)]


QV = ("q_proj", "v_proj")
WORKLOADS = {
    "minilm": Workload("MiniLM, Banking77", MINILM, "banking77"),
    "roberta": Workload("RoBERTa, LoRA, SST-2", ROBERTA, "sst2", ("query", "value"), steps=3),
    "equal": Workload("MiniLM, equal lengths", MINILM, "equal", steps=3),
    "evaluation": Workload("DistilBERT, evaluation, SST-2", DISTILBERT, "sst2", task="evaluation", steps=3),
    "gpt2": Workload("DistilGPT2, LoRA, Banking77", GPT2, "intents", ("c_attn",), steps=1),
    "gpt2_spsa": Workload("DistilGPT2, SPSA, Banking77", GPT2, "intents", ("c_attn",), task="spsa", steps=1),
    "dino": Workload("DINOv2, LoRA, batches of 8", DINO, "images", QV, batch_size=8, steps=1),
    "embedding": Workload("DINOv2, embedding", DINO, "images", task="embedding", batch_size=16, steps=2),
    "smollm": Workload("SmolLM2, LoRA, GSM8K, batches of 2", SMOLLM, "gsm8k", QV, batch_size=2, steps=1),
    "smollm_spsa": Workload("SmolLM2, SPSA, the same", SMOLLM, "gsm8k", QV, task="spsa", batch_size=2, steps=1),
}


def records(data: str, count: int) -> list[dict[str, str]]:
    folder = data_folder(None)
    if data in ("banking77", "intents"):
        with (folder / "banking77/train.csv").open(encoding="utf-8") as file:
            rows = [{"text": row["text"], "category": row["category"]} for row in csv.DictReader(file)]
    elif data == "sst2":
        with gzip.open(folder / "sst2/glue_phrase/train.tsv.gz", "rt", encoding="utf-8") as file:
            table_rows = csv.DictReader(file, delimiter="\t", quoting=csv.QUOTE_NONE)
            rows = [{"text": row["sentence"], "category": row["label"]} for row in table_rows]
    elif data == "tiny":
        rows = [{"question": "a b " * number, "answer": "c"} for number in range(1, count + 1)]
    else:
        with gzip.open(folder / "gsm8k/train.jsonl.gz") as file:
            rows = [json.loads(line) for line in file]
    if data == "intents":  # which a language model writes out
        rows = [{"question": row["text"], "answer": row["category"].replace("_", " ")} for row in rows]
    if data == "equal":  # every text is cut
        rows = [{"text": row["question"], "category": "ab"[len(row["answer"]) % 2]} for row in rows]
        rows = [row for row in rows if len(row["text"].split()) > 24]
    return random.Random(0).sample(rows, count)


def experiment_of(work: Workload, folder: Path, as_object: bool = False) -> fedgen.Experiment:
    count = CLIENTS * work.steps * work.batch_size
    dataset: dict[str, Any]
    if work.data == "images":
        images = torch.rand(count, 3, 224, 224, generator=torch.Generator().manual_seed(0))
        samples = TensorDataset(images, torch.arange(count) % 2)
        dataset = {"train": samples, "test": TensorDataset(*samples[:2])}
    else:
        rows = records(work.data, count)
        for split, part in ("train", rows), ("test", rows[:2]):
            (folder / f"{split}.jsonl").write_text("\n".join(map(json.dumps, part)), "utf-8")
        dataset = {split: str(folder / f"{split}.jsonl") for split in ("train", "test")} | {"tokenizer": work.model}
        if "question" in rows[0]:
            dataset |= {"name": "chat", "prompt": "question", "completion": "answer"}
        else:
            dataset |= {"name": "tokenised", "length": 24 if work.data == "equal" else 128}

    model: dict[str, Any] = {"name": work.model}
    if as_object:
        model = {"name": plain_model(work, 2 if work.data == "images" else len({row.get("category") for row in rows}))}
    elif work.lora:
        model |= {"trained": {"name": "lora", "rank": RANK, "target_modules": work.lora}, "save_trained_only": True}
    training: dict[str, Any] = {"batch_size": work.batch_size, "epochs": 1, "optimizer": {"name": "adam", "lr": LR}}
    if work.task == "spsa":
        training = {"batch_size": work.batch_size, "method": "spsa", "optimizer": {"lr": LR}}
    return fedgen.Experiment(
        data={"dataset": dataset, "clients": CLIENTS, "partition": "iid", "validation": 0.0},
        model=model,
        training=training,
        federation={"rounds": 100, "cohort": 1.0, "evaluate_every": 100},
        runtime={"backend": "serial", "checkpoint_every": 100, "data_dir": str(folder)},
        tracking={"report": False},
    )


def plain_model(work: Workload, classes: int) -> Any:
    import peft
    import transformers

    task_type, saved = None, None
    if work.data in ("gsm8k", "intents", "tiny"):
        model = transformers.AutoModelForCausalLM.from_pretrained(work.model, dtype=torch.float32)
        task_type = "CAUSAL_LM"
    elif work.data == "images":
        model = transformers.AutoModelForImageClassification.from_pretrained(work.model, num_labels=classes)
        saved = ["classifier"]
    else:
        model = transformers.AutoModelForSequenceClassification.from_pretrained(work.model, num_labels=classes)
        task_type = "SEQ_CLS"
    if not work.lora:
        return model
    config = peft.LoraConfig(r=RANK, target_modules=list(work.lora), task_type=task_type, modules_to_save=saved)
    return peft.get_peft_model(model, config)


def plain_batches(work: Workload, dataset: Any, is_sorted: bool) -> list[dict[str, Any]]:
    x, y = dataset.x[:], dataset.y
    order = torch.randperm(len(y), generator=torch.Generator().manual_seed(0))
    if work.data == "images":
        return [{"pixel_values": x[rows], "labels": y[rows]} for rows in order.split(work.batch_size)]
    is_text = (y >= 0).flip(1).cumsum(1).flip(1) > 0 if y.dim() == 2 else x != dataset.intake.padding
    lengths = is_text.sum(1)
    batches = []
    for rows in (lengths.argsort() if is_sorted else order).split(work.batch_size):
        part = rows, slice(int(lengths[rows].max()))
        labels = {"labels": y[rows]}
        if y.dim() == 2:  # the targets of a language model are shifted already
            labels = {"labels": y[part], "shift_labels": y[part], "use_cache": False}
        batches.append({"input_ids": x[part], "attention_mask": is_text[part].long(), **labels})
    return batches


@torch.no_grad()
def spsa_step(model: Any, trained: list[Tensor], batch: dict[str, Any]) -> None:
    directions = [torch.randn_like(weight) for weight in trained]
    losses = []
    for scale in 1e-3, -2e-3:
        torch._foreach_add_(trained, directions, alpha=scale)
        losses.append(float(model(**batch).loss))
    torch._foreach_add_(trained, directions, alpha=1e-3 - LR * (losses[0] - losses[1]) / 2e-3)


def plain_round(work: Workload, model: Any, batches: list[dict[str, Any]]) -> None:
    trained = [weight for weight in model.train(work.task == "adam").parameters() if weight.requires_grad]
    if work.task != "adam":
        for batch in batches:
            with torch.no_grad():
                spsa_step(model, trained, batch) if work.task == "spsa" else model(**batch)
        return
    before, total = [weight.detach().clone() for weight in trained], [torch.zeros_like(weight) for weight in trained]
    for client in range(CLIENTS):
        optimizer = torch.optim.Adam(trained, lr=LR, fused=True)
        for batch in batches[client::CLIENTS]:
            model(**batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        with torch.no_grad():
            torch._foreach_add_(total, trained, alpha=1 / CLIENTS)
            torch._foreach_copy_(trained, before)
    with torch.no_grad():
        torch._foreach_copy_(trained, total)


def time_plain(work: Workload, folder: Path, is_sorted: bool) -> dict[str, float]:
    dataset = load_dataset(experiment_of(work, folder)).dataset
    model, batches = plain_model(work, len(dataset.classes)), plain_batches(work, dataset, is_sorted)
    rows = slice(None if work.warms_up else 2)  # two rows read the weights, as fedgen's trial does
    first = {name: each[rows] if isinstance(each, Tensor) else each for name, each in batches[0].items()}
    plain_round(work, model, [first])
    began = process_time()
    plain_round(work, model, batches)
    masks = [batch.get("attention_mask", torch.ones(1)).flatten() for batch in batches]
    return {"seconds": process_time() - began, "padding": 1 - float(torch.cat(masks).float().mean())}


def time_fedgen(work: Workload, folder: Path, as_object: bool) -> dict[str, float]:
    experiment = experiment_of(work, folder, as_object)
    if work.task == "embedding":
        plain_model(work, 2)  # imports transformers
        encoded = {"name": "encoded", "dataset": experiment.data.dataset.name, "encoder": work.model}
        experiment = experiment.replace(data={"dataset": encoded}, model={"name": "logistic"})
        began = process_time()
        load_dataset(experiment)
    elif work.task == "evaluation":
        federation = Federation(experiment)
        model, dataset = federation.learner.model, federation.dataset
        row = model.initial(federation.streams, 0)
        began = process_time()
        model.evaluate(row, dataset.x, dataset.y)
    else:
        federation, loop = Federation(experiment), loop_of(experiment)
        state = RunState(0, loop.initial_state(federation))
        session = Session(federation, SerialPool(federation, Interrupt()), state, Journal(folder))
        if work.warms_up:
            block = federation.block(torch.tensor([0]), state.state["model"], {}, 0)
            replace(federation.learner.trainer, epochs=None, steps=2).train(block)
        began = process_time()
        session.journal.commit(loop.run_round(session, evaluate=False))
    return {"seconds": process_time() - began}


def measure(name: str, system: str, tiny: bool) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as temporary, with_plain_products() if system == SYSTEMS[-1] else nullcontext():
        folder, work = Path(temporary), WORKLOADS[name]
        if tiny:
            work = replace(work, model=model_name(folder, tiny), data="tiny")
        if system in ("plain", "sorted"):
            result = time_plain(work, folder, system == "sorted")
        else:
            result = time_fedgen(work, folder, system == "object")
    return result | {"peak_gb": getrusage(RUSAGE_SELF).ru_maxrss / 1e6}


def measure_all(name: str, repeats: int, tiny: bool) -> dict[str, list[dict[str, float]]]:
    """Measure the systems in turns, each in a fork of this process, which has made the slow imports."""
    for module in "peft", "transformers.modeling_utils", "fedgen.server.run.start":
        import_module(module)
    results: dict[str, list[dict[str, float]]] = {system: [] for system in WORKLOADS[name].systems}
    for _ in range(repeats):
        for system, own in results.items():
            with ProcessPoolExecutor(1, get_context("fork")) as child:
                own.append(child.submit(measure, name, system, tiny).result())
    return results


def row_of(name: str, repeats: int, tiny: bool) -> list[str]:
    work, words = WORKLOADS[name], [name, "--here", "--repeats", str(repeats), *["--tiny"] * tiny]
    results = measured(Path(sys.executable), "benchmarks.pretrained", *words, stubs=False)
    print(name, results, file=sys.stderr, flush=True)
    seconds = {system: median(each["seconds"] for each in own) for system, own in results.items()}
    speeds = [f"{seconds['plain'] / seconds[system]:.1f}" if system in seconds else "–" for system in SYSTEMS[1:]]
    return [work.title, f"{100 * results['plain'][0]['padding']:.0f}", f"{seconds['plain']:.1f}", *speeds]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workloads", nargs="*", help=", ".join(WORKLOADS))
    parser.add_argument("--tiny", action="store_true", help="one small random language model")
    parser.add_argument("--repeats", type=int, default=1)
    parser.add_argument("--here", action="store_true", help="measure one workload, and print the results as JSON")
    arguments = parser.parse_args()
    names = arguments.workloads or (["smollm", "smollm_spsa"] if arguments.tiny else list(WORKLOADS))
    if arguments.here:
        print(json.dumps(measure_all(names[0], arguments.repeats, arguments.tiny)))
        return
    print(header(" ".join(["python -m benchmarks.pretrained", *sys.argv[1:]]), ("torch", "transformers", "peft")))
    columns = "workload", "padding, %", "plain loop, s", "sorted loop", "by name", "as object", "without oneDNN"
    print(f"\n{table(columns, [row_of(name, arguments.repeats, arguments.tiny) for name in names])}")


if __name__ == "__main__":
    main()
