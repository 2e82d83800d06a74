"""The model, the adapter and the data that all parts share."""

import gzip
import json
from importlib import import_module
from pathlib import Path
from typing import Any

from fedgen.files.folders import data_folder

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
RANK, ALPHA, TARGETS = 8, 16.0, ["q_proj", "v_proj"]
BATCH = 2
TRAINING = 7_000
"""The first problems of GSM8K's training file. The others are for validation."""

Problem = dict[str, str]


def problems(split: str, tiny: bool) -> list[Problem]:
    """Return the "train", "validation" or "test" problems; in the tiny preset, sums of two digits."""
    if tiny:
        return [{"question": f"{a} + {b}", "answer": " ".join(str(a + b))} for a in range(10) for b in range(10)]
    path = data_folder(None) / "gsm8k" / f"{'test' if split == 'test' else 'train'}.jsonl.gz"
    records = [*map(json.loads, gzip.decompress(path.read_bytes()).splitlines())]
    return {"train": records[:TRAINING], "validation": records[TRAINING:], "test": records}[split]


def dataset(folder: Path, training: list[Problem], held_out: list[Problem]) -> dict[str, str]:
    """Write both files, and return the value of `data.dataset`."""
    for name, records in (("train", training), ("test", held_out)):
        (folder / f"{name}.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))
    files = {name: str(folder / f"{name}.jsonl") for name in ("train", "test")}
    return {"name": "chat", **files, "prompt": "question", "completion": "answer"}


def model_name(folder: Path, tiny: bool) -> str:
    """Return the name of the model. The tiny preset saves a random Llama in the folder."""
    if not tiny:
        return MODEL
    transformers: Any = import_module("transformers")
    tokenizers: Any = import_module("tokenizers")
    words = ["<end>", "user", "assistant", "+", *"0123456789"]
    plain = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: n for n, word in enumerate(words)}, "<end>"))
    plain.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    template = (
        "{% for m in messages %}{{ m.role }} {{ m.content }} <end> {% endfor %}"
        "{% if add_generation_prompt %}assistant {% endif %}"
    )
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=plain, eos_token="<end>", chat_template=template)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    transformers.set_seed(0)
    config = transformers.LlamaConfig(vocab_size=len(words), **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "model")
    tokenizer.save_pretrained(folder / "model")
    return str(folder / "model")
