"""Small models with random weights, as transformers saves them, and texts for them."""

import json
from pathlib import Path
from typing import Any

import torch

TEXTS = ["the cat sat", "the dog said no", "a cat", "the end of the cat"]
PIECES = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "the", "cat", "a"]


def save_models(folder: Path) -> Path:
    """texts.csv, and folders: bert, of two classes; distilbert, without a head; gpt, in half precision; vit.

    As the real GPT-2, this one has no token that fills rows up, and its tokenizer ends no text.
    """
    import transformers

    lines = [f"{text},{'xy'[number % 2]},{'abc'[number % 3]}" for number, text in enumerate(TEXTS * 3)]
    (folder / "texts.csv").write_text("\n".join(["text,two,three", *lines]))
    transformers.utils.logging.disable_progress_bar()
    torch.manual_seed(0)
    (folder / "vocab.txt").write_text("\n".join(PIECES))
    small = {"vocab_size": len(PIECES), "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    bert = transformers.BertConfig(**small, intermediate_size=8, id2label={0: "Y", 1: "X"}, label2id={"Y": 0, "X": 1})
    distilbert = transformers.DistilBertConfig(vocab_size=len(PIECES), dim=8, n_layers=2, n_heads=2, hidden_dim=8)
    saved = {
        "bert": transformers.BertForSequenceClassification(bert),
        "distilbert": transformers.DistilBertModel(distilbert),
    }
    for name, model in saved.items():
        model.save_pretrained(folder / name)
        transformers.BertTokenizer({piece: n for n, piece in enumerate(PIECES)}).save_pretrained(folder / name)
    _save_gpt(transformers, folder / "gpt")
    vit = transformers.ViTConfig(**{**small, "vocab_size": None}, intermediate_size=8, image_size=12, patch_size=4)
    transformers.ViTForImageClassification(vit).save_pretrained(folder / "vit")
    form = {"size": {"height": 12, "width": 12}, "image_mean": [0.5] * 3, "image_std": [0.5] * 3}
    (folder / "vit" / "preprocessor_config.json").write_text(json.dumps(form))
    return folder


def _save_gpt(transformers: Any, folder: Path) -> None:
    from tokenizers import Tokenizer, models, pre_tokenizers, trainers

    end = "<|endoftext|>"
    pairs = Tokenizer(models.BPE())
    pairs.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    pairs.train_from_iterator(TEXTS, trainers.BpeTrainer(special_tokens=["!", end], initial_alphabet=alphabet))
    tokens = transformers.PreTrainedTokenizerFast(tokenizer_object=pairs, eos_token=end, bos_token=end, unk_token=end)
    gpt = transformers.GPT2Config(
        vocab_size=len(tokens), n_embd=8, n_layer=1, n_head=2, n_positions=32, bos_token_id=1, eos_token_id=1
    )
    transformers.GPT2LMHeadModel(gpt).to(torch.bfloat16).save_pretrained(folder)
    tokens.save_pretrained(folder)
