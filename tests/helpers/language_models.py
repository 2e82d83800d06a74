"""Tiny language models with random weights and a tokenizer of whole words, and conversations for them."""

import json
import random
from pathlib import Path
from typing import Any

import torch

from fedgen import Experiment

WORDS = [f"w{number}" for number in range(12)]
VOCABULARY = ["<pad>", "<end>", "<turn>", "<unk>", "system", "user", "assistant", "User:", "Assistant:", *WORDS]
TEMPLATE = (
    "{% for m in messages %}{{ m.role }} {{ m.content }} <turn> {% endfor %}"
    "{% if add_generation_prompt %}assistant {% endif %}"
)


def word_tokenizer(template: str | None = None, pairs: bool = False) -> Any:
    """pairs: Whether it joins two texts as BERT's tokenizer does."""
    import tokenizers
    import transformers

    plain = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: n for n, word in enumerate(VOCABULARY)}, "<unk>"))
    plain.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    options: dict[str, Any] = {"pad_token": "<pad>", "eos_token": "<end>", "chat_template": template}
    if pairs:
        single, marks = "<turn> $A <end>", [("<end>", 1), ("<turn>", 2)]
        plain.post_processor = tokenizers.processors.TemplateProcessing(single, f"{single} $B:1 <end>:1", marks)
        options["model_input_names"] = ["input_ids", "token_type_ids", "attention_mask"]
    return transformers.PreTrainedTokenizerFast(tokenizer_object=plain, **options)


def save_language_models(folder: Path) -> Path:
    """Save the models, none with dropout, and train.jsonl and texts.csv. Only the Llamas have a chat template."""
    import transformers

    transformers.utils.logging.disable_progress_bar()
    torch.manual_seed(0)
    tokens = {"vocab_size": len(VOCABULARY), "pad_token_id": 0, "eos_token_id": 1, "bos_token_id": 1}
    sizes = {**tokens, "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2, "num_attention_heads": 2}
    llama = {**sizes, "num_key_value_heads": 1, "initializer_range": 0.3, "max_position_embeddings": 64}
    gpt = {"n_embd": 16, "n_layer": 2, "n_head": 2, "n_positions": 64, "initializer_range": 0.3}
    gpt |= dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
    t5 = {"d_model": 16, "d_kv": 8, "d_ff": 24, "num_layers": 1, "num_heads": 2, "dropout_rate": 0.0}
    bert = {**sizes, "hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0, "initializer_range": 0.3}
    bart = {"d_model": 16, "encoder_layers": 1, "decoder_layers": 1, "encoder_ffn_dim": 8, "decoder_ffn_dim": 8}
    models = {
        "llama": transformers.LlamaForCausalLM(transformers.LlamaConfig(**llama)),
        "headless": transformers.LlamaModel(transformers.LlamaConfig(**llama)),
        "gpt": transformers.GPT2LMHeadModel(transformers.GPT2Config(**tokens, **gpt)),
        "t5": transformers.T5ForConditionalGeneration(transformers.T5Config(**tokens, **t5, decoder_start_token_id=0)),
        "bart": transformers.BartForConditionalGeneration(transformers.BartConfig(**tokens, **bart, dropout=0.0)),
        "masked": transformers.BertForMaskedLM(transformers.BertConfig(**bert)),
        "sentiment": transformers.BertForSequenceClassification(
            transformers.BertConfig(**bert, id2label={0: "bad", 1: "good"})
        ),
    }
    for name, model in models.items():
        model.save_pretrained(folder / name)
        template = TEMPLATE if name in ("llama", "headless") else None
        word_tokenizer(template, pairs=name in ("masked", "sentiment")).save_pretrained(folder / name)
    write_jsonl(folder / "train.jsonl", [{"messages": messages} for messages in conversations()])
    rows = [
        f"{chat[0]['content']},{chat[1]['content']},{'xy'[n % 2]},{n % 2}" for n, chat in enumerate(conversations())
    ]
    (folder / "texts.csv").write_text("\n".join(["text,second,category,number", *rows]))
    return folder


def conversations(count: int = 6) -> list[list[dict[str, str]]]:
    """Prompts and answers of very different lengths."""
    lot = random.Random(0)
    texts = [[" ".join(lot.choices(WORDS, k=lot.randint(1, 9))) for _ in range(2)] for _ in range(count)]
    return [[{"role": "user", "content": prompt}, {"role": "assistant", "content": answer}] for prompt, answer in texts]


def write_jsonl(path: Path, records: list[dict[str, Any]]) -> str:
    path.write_text("".join(f"{json.dumps(record)}\n" for record in records))
    return str(path)


CHAT = {"name": "chat", "train": "train.jsonl", "test": "train.jsonl", "max_new_tokens": 12}
CORPUS = {"name": "corpus", "train": "texts.csv", "test": "texts.csv", "length": 8}
TEXTS = {"name": "tokenised", "train": "texts.csv", "test": "texts.csv", "length": 24}


def finetuning(folder: Path, name: str, data: dict[str, Any] = CHAT, **model: Any) -> Experiment:
    """One client takes one full-batch step of Adam in each of two rounds."""
    return Experiment(
        data={"dataset": data, "clients": 1, "partition": "iid", "validation": 0.0},
        model={"name": str(folder / name), **model},
        training={"steps": 1, "batch_size": 6, "keep_optimizer": True, "optimizer": {"lr": 0.01}},
        federation={"rounds": 2},
        runtime={"backend": "serial", "data_dir": str(folder)},
        tracking={"report": False},
    )
