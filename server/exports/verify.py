"""Compares the outputs of an exported folder with those of its run, and removes a folder that fails."""

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice
from math import inf
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.tracebacks import format_exception
from fedgen.data.language.conversations import Conversation
from fedgen.data.language.prompts import Prompts
from fedgen.data.language.text_pairs import TokenPairs
from fedgen.data.language.texts import PretrainedTokenizer, Tokens
from fedgen.data.preparation import Preparation
from fedgen.errors import SettingError
from fedgen.files.folders import data_folder
from fedgen.machine.random_generator import isolated_rng, seed_rng
from fedgen.models.hub.model import ImageOutputs
from fedgen.models.hub.pretrained import from_folder
from fedgen.models.hub.task_modules import LanguageModel, Pretrained
from fedgen.server.exports.pretrained import generation_config_of, loader_of
from fedgen.server.exports.standalone import ExportedModel
from fedgen.server.run.trained.trained_model import TrainedModel
from fedgen.server.store.file_names import CARD, CODE, README
from fedgen.server.store.run_folder import read_object

TOLERANCE = 2e-3
"""The largest difference that counts as rounding, relative to the largest output."""


@contextmanager
def verifying(folder: Path) -> Iterator[None]:
    """Run checks of a complete export. If they raise anything, delete its files and raise SettingError."""
    try:
        with torch.no_grad(), isolated_rng(), warnings.catch_warnings(action="ignore"):
            yield
    except Exception as error:  # other libraries raise errors of many types
        for name in (*read_object(folder / CARD)["files"], README, CARD):
            (folder / name).unlink(missing_ok=True)
        why = str(error) if isinstance(error, SettingError) else format_exception(error)
        raise SettingError(f"the export to {folder} does not reproduce the run, and was removed: {why}") from error


def compare(what: str, found: Tensor, expected: Tensor, tolerance: float = TOLERANCE) -> None:
    """Raise SettingError unless two outputs, named by the plural `what`, are equal up to rounding."""
    found, expected = found.cpu().double(), expected.cpu().double()
    if found.shape != expected.shape:
        raise SettingError(f"{what} have the shape {list(found.shape)}, and the run's {list(expected.shape)}")
    largest = float(expected.nan_to_num(0, 0, 0).abs().max())
    if not torch.allclose(found, expected, rtol=0, atol=tolerance * largest + 1e-6, equal_nan=True):
        raise SettingError(f"{what} differ from the run's by up to {float((found - expected).abs().max()):.3g}")


def verify_network(folder: Path, trained: TrainedModel) -> None:
    x = example_inputs(trained.module, trained.preparation)
    try:
        expected = _call_seeded(trained.module, x)
    except Exception:  # a custom module may accept only some values
        raise_if_bug()
        x = trained.preparation.example_data.x
        expected = _call_seeded(trained.module, x)
    compare(f"the outputs of {CODE}", _call_seeded(ExportedModel(folder).outputs, x), expected)


def example_inputs(module: object, preparation: Preparation) -> Tensor:
    """Return three samples of the run's form. Zeros would hide most differences."""
    if (
        isinstance(module, Pretrained)
        and isinstance(intake := preparation.intake, Tokens)
        and (texts := example_texts(intake))
    ):
        data = [*zip(texts, texts[::-1], strict=True)] if isinstance(intake, TokenPairs) else texts
        return torch.from_numpy(intake.take(data, False, data_folder(None)).x)
    x = torch.rand(3, *preparation.shape, generator=torch.Generator().manual_seed(0))
    return (x if preparation.dtype.is_floating_point else 2 * x).to(preparation.dtype)


def _call_seeded(call: Callable[[Tensor], Tensor], x: Tensor) -> Tensor:
    seed_rng(0)  # for a module that draws in evaluation too
    return call(x.clone())


def example_texts(intake: Tokens | Prompts) -> list[str]:
    """Return short texts of several lengths from the vocabulary of a pretrained tokenizer; none for another one."""
    tokenizer = intake.built() if isinstance(intake, Tokens) else intake.chat_format().tokenizer
    if not isinstance(tokenizer, PretrainedTokenizer):
        return []
    backend = tokenizer.backend
    special = {*backend.all_special_ids, *backend.get_added_vocab().values()}
    tokens = (token for token in range(len(backend) // 4, len(backend)) if token not in special)
    words = [*islice(filter(str.isalnum, (backend.decode([token]).strip() for token in tokens)), 3)] or ["a"]
    texts = [" ".join(words[:count]) for count in (1, 3, 2)]
    room = intake.length if isinstance(intake, Tokens) else inf
    return [text for text in texts if len(backend(text)["input_ids"]) < room] or texts[:1]


def verify_pretrained(folder: Path, module: Pretrained, preparation: Preparation, model: Any = None) -> None:
    """Compare the outputs of transformers for a folder, or of an adapter's loaded `model`, with the run's."""
    if model is None:
        model, report = from_folder(loader_of(module), str(folder), output_loading_info=True)
        if report["missing_keys"]:
            raise SettingError(f"transformers finds no weight {min(report['missing_keys'])!r}")
    intake, x = preparation.intake, example_inputs(module, preparation)
    if isinstance(module, ImageOutputs):
        inputs = {"pixel_values": module.form.apply_to(x)}
    elif isinstance(module, LanguageModel):
        tokens = torch.tensor([token for token in range(min(20, module.vocabulary_size)) if token != module.padding])
        x = tokens[-min(8, x.shape[-1]) :].expand(1, *x.shape[1:-1], -1).contiguous()
        inputs = {"input_ids": x[:, 0], "labels": x[:, 1]} if x.dim() == 3 else {"input_ids": x}
        _verify_generation(folder, module, preparation)
    elif isinstance(intake, Tokens) and (texts := example_texts(intake)):
        second = texts[::-1] if isinstance(intake, TokenPairs) else None
        tokenizer = from_folder("AutoTokenizer", str(folder))
        inputs = dict(tokenizer(texts, second, padding=True, truncation=True, return_tensors="pt"))
    else:  # the data were token numbers
        x = x.fill_(int(module.padding == 0))
        inputs = {"input_ids": x[:, 0]} if x.dim() == 3 else {"input_ids": x}
        if x.dim() == 3 and module.token_types:
            inputs["token_type_ids"] = x[:, 1].zero_()
    seed_rng(0)
    found = module.ordered(model.eval()(**inputs).logits)
    compare("the outputs of transformers", found, _call_seeded(module.eval(), x))


def _verify_generation(folder: Path, module: LanguageModel, preparation: Preparation) -> None:
    """Compare the tokens that end an answer, and the tokens of a prompt."""
    stop = from_folder("GenerationConfig", str(folder)).eos_token_id
    if stop != (expected := generation_config_of(module, preparation).eos_token_id):
        raise SettingError(f"transformers ends an answer at the tokens {stop}, and the run at {expected}")
    if isinstance(prompts := preparation.intake, Prompts) and not module.is_encoder_decoder:
        prompt = Conversation("a test", ({"role": "user", "content": example_texts(prompts)[1]},))
        tokenizer = from_folder("AutoTokenizer", str(folder))
        tokens = tokenizer.apply_chat_template([*prompt.messages], add_generation_prompt=True)["input_ids"]
        if tokens != prompts.chat_format().prompt_tokens(prompt):
            raise SettingError("its tokenizer and chat template give a prompt other tokens")
