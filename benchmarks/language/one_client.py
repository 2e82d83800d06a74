"""One client beside a plain transformers and peft loop, each in a process of its own."""

import json
import resource
import sys
import tempfile
from importlib import import_module
from pathlib import Path
from statistics import median
from time import process_time
from typing import Any

from benchmarks.helpers.harness import measured, table
from benchmarks.language.setting import ALPHA, BATCH, RANK, TARGETS, dataset, model_name, problems

STEPS, LR, REPEATS = 20, 1e-3, 2


def one_client(seeds: list[int], tiny: bool) -> str:
    """Both start from one adapter and take the same batches. Cells are the median and the range of the repeats."""
    results: dict[str, list[dict[str, Any]]] = {"fedgen": [], "plain": []}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        _prepare(folder, tiny)
        for _ in range(1 if tiny else REPEATS):
            for system, own in results.items():
                own.append(measured(Path(sys.executable), __name__, system, name, stubs=False))
                print(system, own[-1], file=sys.stderr, flush=True)

    def cell(system: str, key: str, digits: int) -> str:
        values = [each[key] for each in results[system]]
        return f"{median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"

    def ratio(key: str) -> str:
        ours, theirs = (median(each[key] for each in own) for own in results.values())
        return f"{ours / theirs:.2f}"

    quantities = (
        (f"CPU seconds of {STEPS} steps", "steps_s", 1),
        ("peak memory, GB", "peak_gb", 2),
        ("CPU seconds from loading the model to the first step", "loaded_s", 1),
        ("CPU seconds from the start of Python to the first step", "started_s", 1),
    )
    rows = [[words, *(cell(each, key, digits) for each in results), ratio(key)] for words, key, digits in quantities]
    ours, theirs = (own[0]["losses"] for own in results.values())
    rows.append(["loss of the first and the last step", *(f"{x[0]:.5f}, {x[-1]:.5f}" for x in (ours, theirs)), ""])
    difference = max(abs(one - other) for one, other in zip(ours, theirs, strict=True))
    lines = table(("", "fedgen", "transformers and peft", "ratio"), rows)
    return f"{lines}\n\nThe losses of all {STEPS} steps differ by at most {difference:.1e}."


def _prepare(folder: Path, tiny: bool) -> None:
    """Save the data, the initial adapter and the experiment."""
    transformers: Any = import_module("transformers")
    peft: Any = import_module("peft")
    name = model_name(folder, tiny)
    transformers.set_seed(0)
    base = transformers.AutoModelForCausalLM.from_pretrained(name, dtype="float32")
    config = peft.LoraConfig(r=RANK, lora_alpha=ALPHA, target_modules=TARGETS, task_type="CAUSAL_LM")
    peft.get_peft_model(base, config).save_pretrained(folder / "adapter")
    data = dataset(folder, problems("train", tiny), problems("validation", tiny)[:1])
    tables = {
        "data": {"dataset": data, "clients": 1, "validation": 0.0},
        "model": {"name": name, "trained": "lora", "weights": str(folder / "adapter")},
        "training": {"steps": 1, "batch_size": BATCH, "keep_optimizer": True, "optimizer": {"name": "adam", "lr": LR}},
        "federation": {"rounds": STEPS, "cohort": 1, "evaluate_every": STEPS},
        "runtime": {"backend": "serial"},
        "tracking": {"report": False},
    }
    (folder / "experiment.json").write_text(json.dumps(tables))


def peak_gb() -> float:
    """Linux counts this from `exec` on, whereas `ru_maxrss` starts at the parent's size."""
    lines = Path("/proc/self/status").read_text().splitlines() if sys.platform == "linux" else []
    peaks = [int(line.split()[1]) for line in lines if line.startswith("VmHWM")]
    return 1024 * (peaks[0] if peaks else resource.getrusage(resource.RUSAGE_SELF).ru_maxrss) / 1e9


def _with_fedgen(folder: Path) -> dict[str, Any]:
    """Run one step per round, so that each loss is logged. The time includes the evaluation of one sample."""
    import torch

    from fedgen import Experiment, Observer, RoundRecord, run
    from fedgen.federation import Federation
    from fedgen.files.progress import reporting_to

    stamps: dict[str, float] = {}

    class Clock(Observer):
        def start(self, plan: object) -> None:
            stamps["first"] = process_time()

        def round(self, record: RoundRecord) -> None:
            stamps["last"] = process_time()

    experiment = Experiment(**json.loads((folder / "experiment.json").read_text()))
    loading = f"loading the model {experiment.model.name}"
    with tempfile.TemporaryDirectory() as out, reporting_to(lambda what: stamps.setdefault(what, process_time())):
        losses = run(experiment, Path(out) / "run", observers=[Clock()]).history["train_loss"]
    result = _result(losses, stamps[loading], stamps["first"], stamps["last"])
    if not (folder / "batches.json").exists():
        federation = Federation(experiment)
        start = federation.method.initial_state(0)["model"]
        blocks = (federation.block(torch.arange(1), start, {}, step) for step in range(STEPS))
        batches = [each.samples.index[0][federation.learner.trainer.batches(each).index[0, 0]] for each in blocks]
        (folder / "batches.json").write_text(json.dumps([batch.tolist() for batch in batches]))
    return result


def _with_peft(folder: Path) -> dict[str, Any]:
    """Run the loop of peft's documentation, with each batch padded to its longest sample."""
    import torch

    transformers: Any = import_module("transformers")
    peft: Any = import_module("peft")
    name = json.loads((folder / "experiment.json").read_text())["model"]["name"]
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    records = [*map(json.loads, (folder / "train.jsonl").read_text().splitlines())]

    def sample(record: dict[str, str]) -> tuple[torch.Tensor, torch.Tensor]:
        messages = [{"role": "user", "content": record["question"]}, {"role": "assistant", "content": record["answer"]}]
        prompt = tokenizer.apply_chat_template(messages[:1], add_generation_prompt=True)["input_ids"]
        whole = tokenizer.apply_chat_template(messages)["input_ids"]
        return torch.tensor(whole), torch.tensor([-100] * len(prompt) + whole[len(prompt) :])

    def padded(rows: Any, value: int) -> torch.Tensor:
        return torch.nn.utils.rnn.pad_sequence(list(rows), batch_first=True, padding_value=value)

    batches = [[sample(records[row]) for row in rows] for rows in json.loads((folder / "batches.json").read_text())]
    loading_s = process_time()
    base = transformers.AutoModelForCausalLM.from_pretrained(name, dtype="float32")
    model = peft.PeftModel.from_pretrained(base, folder / "adapter", is_trainable=True).train()
    optimizer = torch.optim.Adam([each for each in model.parameters() if each.requires_grad], lr=LR)
    first_s, losses = process_time(), []
    for batch in batches:
        ids, labels = zip(*batch, strict=True)
        mask = padded(map(torch.ones_like, ids), 0)
        loss = model(input_ids=padded(ids, 0), attention_mask=mask, labels=padded(labels, -100), use_cache=False).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    return _result(losses, loading_s, first_s, process_time())


def _result(losses: Any, loading_s: float, first_s: float, last_s: float) -> dict[str, Any]:
    times = {"steps_s": last_s - first_s, "loaded_s": first_s - loading_s, "started_s": first_s}
    return {"losses": [*losses], "peak_gb": peak_gb(), **times}


if __name__ == "__main__":
    print(json.dumps({"fedgen": _with_fedgen, "plain": _with_peft}[sys.argv[1]](Path(sys.argv[2]))))
