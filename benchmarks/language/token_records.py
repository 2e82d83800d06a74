"""A tagger and a causal model learn from the records of their tokenizers, beside a plain FedAvg loop with peft."""

import re
import sys
import tempfile
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader

from benchmarks.helpers.harness import spread, table
from benchmarks.language.setting import ALPHA, RANK, Problem, model_name, problems
from fedgen import Experiment, run

ENCODER, CAUSAL = "sentence-transformers/all-MiniLM-L6-v2", "distilbert/distilgpt2"
CLIENTS, ROUNDS, LR = 2, 3, 3e-3
TAGS = 3
"""A word is in lower case, begins with a capital letter, or is followed by a punctuation mark."""

Record = dict[str, list[int]]


def token_records(seeds: list[int], tiny: bool) -> str:
    """Test loss per token after three rounds of one epoch on two clients. Each system draws its own random numbers."""
    transformers: Any = import_module("transformers")
    torch.set_num_threads(1)  # as in a run
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        for is_tagger, name, per_client, batch in ((True, ENCODER, 64, 8), (False, CAUSAL, 12, 4)):
            name = model_name(Path(folder), tiny) if tiny else name
            tokenizer = transformers.AutoTokenizer.from_pretrained(name)
            tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
            make_record = _tagged if is_tagger else _plain
            train, test = (
                [make_record(tokenizer, problem) for problem in problems(split, tiny)[:count]]
                for split, count in (("train", 8 if tiny else CLIENTS * per_client), ("test", 64))
            )
            clients = [train[client::CLIENTS] for client in range(CLIENTS)]
            ours = [_with_fedgen(name, is_tagger and tiny, clients, test, batch, seed) for seed in seeds]
            theirs = [_with_peft(name, is_tagger, tokenizer, clients, test, batch, seed) for seed in seeds]
            before, after = zip(*theirs, strict=True)
            rows.append(
                ["tagger" if is_tagger else "causal model", *(spread(each, 3) for each in (before, ours, after))]
            )
            print(rows[-1], file=sys.stderr, flush=True)
    return table(("task", "before training", "fedgen", "plain loop"), rows)


def _tagged(tokenizer: Any, problem: Problem) -> Record:
    """The words lose their case and punctuation, and the first token of each has the tag that restores them."""
    words = re.findall(r"(\w+)([.,?]?)", problem["question"])
    tags = [2 if mark else int(word[0].isupper()) for word, mark in words]
    encoded = tokenizer([word.lower() for word, _ in words], is_split_into_words=True)
    numbers = encoded.word_ids()
    starts = [
        number is not None and number != earlier for number, earlier in zip(numbers, [None, *numbers], strict=False)
    ]
    return {
        **encoded,
        "labels": [tags[number] if is_start else -100 for number, is_start in zip(numbers, starts, strict=True)],
    }


def _plain(tokenizer: Any, problem: Problem) -> Record:
    encoded = tokenizer(problem["question"] + tokenizer.eos_token)
    return {**encoded, "labels": encoded["input_ids"]}


def _with_fedgen(
    name: str, is_causal_tagger: bool, clients: Sequence[list[Record]], test: list[Record], batch: int, seed: int
) -> float:
    model: Any = _load(name, is_tagger=True) if is_causal_tagger else name  # by name, it would predict the next token
    experiment = Experiment(
        experiment={"seed": seed},
        data={"train": clients, "test": test, "validation": 0.0},
        model={"name": model, "trained": {"name": "lora", "rank": RANK, "alpha": ALPHA}},
        training={"batch_size": batch, "optimizer": {"name": "adam", "lr": LR}},
        federation={"rounds": ROUNDS, "cohort": 1.0, "evaluate_every": ROUNDS},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    with tempfile.TemporaryDirectory() as folder:
        return float(run(experiment, Path(folder) / "run", progress=False).metrics["loss"])


def _load(name: str, is_tagger: bool) -> Any:
    transformers: Any = import_module("transformers")
    if is_tagger:
        return transformers.AutoModelForTokenClassification.from_pretrained(name, num_labels=TAGS)
    return transformers.AutoModelForCausalLM.from_pretrained(name)


def _with_peft(
    name: str, is_tagger: bool, tokenizer: Any, clients: Sequence[Any], test: list[Record], batch: int, seed: int
) -> tuple[float, float]:
    """Return the test loss before and after training. The clients have equally many samples."""
    transformers: Any = import_module("transformers")
    peft: Any = import_module("peft")
    transformers.set_seed(seed)
    task = "TOKEN_CLS" if is_tagger else "CAUSAL_LM"
    head = ["classifier", "score"] if is_tagger else None  # peft itself leaves out the head of a causal model
    config = peft.LoraConfig(
        task_type=task, r=RANK, lora_alpha=ALPHA, target_modules="all-linear", exclude_modules=head
    )
    model = peft.get_peft_model(_load(name, is_tagger), config)
    collate = transformers.DataCollatorForTokenClassification(tokenizer)
    trained = [weight for weight in model.parameters() if weight.requires_grad]

    @torch.no_grad()
    def test_loss() -> float:
        losses = [model.eval()(**collate([record])).loss for record in test]
        counts = [sum(label != -100 for label in record["labels"][not is_tagger :]) for record in test]
        return float(torch.stack(losses) @ torch.tensor(counts).float()) / sum(counts)

    before = test_loss()
    average = torch.nn.utils.parameters_to_vector(trained).detach()
    for _ in range(ROUNDS):
        results = []
        for records in clients:
            torch.nn.utils.vector_to_parameters(average.clone(), trained)
            optimizer = torch.optim.Adam(trained, lr=LR)
            for inputs in DataLoader(records, batch, shuffle=True, collate_fn=collate):
                optimizer.zero_grad()
                model.train()(**inputs).loss.backward()
                optimizer.step()
            results.append(torch.nn.utils.parameters_to_vector(trained).detach())
        average = torch.stack(results).mean(0)
    torch.nn.utils.vector_to_parameters(average, trained)
    return before, test_loss()
