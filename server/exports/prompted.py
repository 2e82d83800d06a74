"""Exports a prompted classifier as an ordinary language model of transformers, with its tokenizer."""

from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from safetensors.torch import save
from torch import nn

from fedgen.data.hub_models import quiet
from fedgen.data.language.texts import Tokens
from fedgen.models.hub.pretrained import from_folder
from fedgen.models.hub.prompt import LabelWords, Prompted
from fedgen.server.exports.pretrained import files_of_added_biases, read_files, remark_on_added_biases
from fedgen.server.exports.verify import compare, example_texts
from fedgen.server.run.trained.trained_model import TrainedModel
from fedgen.server.store.file_names import WEIGHTS

FOLDER = "language_model"
"""The subfolder of the model. At the top, a text-classification pipeline would load it with a random head."""


@dataclass(frozen=True)
class PromptedExport:
    """A prompted model whose trained head becomes the label words' rows of the language model's output layer."""

    module: Prompted
    classes: tuple[str, ...]
    intake: Tokens

    @classmethod
    def of(cls, trained: TrainedModel) -> PromptedExport | None:
        """Return None unless the model has a prompt, and reads texts with a pretrained tokenizer."""
        module, intake = trained.module, trained.preparation.intake
        if isinstance(module, Prompted) and isinstance(intake, Tokens) and example_texts(intake):
            return cls(module, trained.preparation.targets.names, intake)
        return None

    def files(self) -> dict[str, bytes]:
        """Return the weights, configuration and tokenizer of the language model, by their paths in the export."""
        model = from_folder(self.module.loader, self.module.home, use_safetensors=True).float()
        model.set_output_embeddings(self._output_layer(model.get_output_embeddings()))
        tensors = model.state_dict()
        trained = self.module.model.state_dict()
        tensors |= {name: trained[name] for name in tensors if trained[name].shape == tensors[name].shape}
        model.config.tie_word_embeddings = False
        model.config.dtype = torch.float32
        with TemporaryDirectory() as scratch:
            model.config.save_pretrained(scratch)
            from_folder("AutoTokenizer", self.module.home).save_pretrained(scratch)
            files = read_files(scratch) | files_of_added_biases(self.module.model)
        files[WEIGHTS] = save({name: value.clone().contiguous() for name, value in tensors.items()}, {"format": "pt"})
        return {f"{FOLDER}/{name}": data for name, data in files.items()}

    @property
    def _head(self) -> LabelWords:
        head: LabelWords = self.module.model.get_output_embeddings()
        return head

    def _output_layer(self, original: Any) -> nn.Linear:
        """Copy the pretrained output layer, with the trained weights for the label words."""
        layer = nn.Linear(original.in_features, original.out_features, original.bias is not None, device="meta")
        weight, bias = self._head.as_linear()
        words = torch.tensor(self._head.words)
        layer.weight = nn.Parameter(original.weight.detach().index_copy(0, words, weight))
        if original.bias is not None:
            layer.bias = nn.Parameter(original.bias.detach().index_copy(0, words, bias))
        return layer

    def code(self, folder: str = FOLDER) -> str:
        """Return a program for the model card that defines `classify(text)`."""
        intake, module = self.intake, self.module
        plain = next(intake.built().encode(["a"], Path()))
        before, after = [*plain[: module.first], *module.before.tolist()], module.after.tolist()
        room = intake.length - module.first - (plain[-1] in (module.end, module.padding))
        bias = "" if self._head.had_bias else f" + torch.tensor({self._head.as_linear()[1].tolist()})"
        return f"""\
import torch
from transformers import {module.loader}, AutoTokenizer

tokenizer = AutoTokenizer.from_pretrained({folder!r})
model = {module.loader}.from_pretrained({folder!r})
before, after = {before}, {after}  # the tokens of the prompt
classes, label_words = {[*self.classes]!r}, {[*self._head.words]}


@torch.no_grad()
def classify(text):
    tokens = before + tokenizer(text, add_special_tokens=False)["input_ids"][:{room}] + after
    scores = model(torch.tensor([tokens])).logits[0, {module.gap - len(after)}, label_words]{bias}
    return dict(zip(classes, scores.softmax(0).tolist()))
"""

    def remark(self) -> str:
        """Return the README's paragraph on using the folder with transformers."""
        return remark_on_added_biases(self.module) + (
            f"`{FOLDER}/` is the fine-tuned language model for `transformers`. A class's score is the logit of its "
            f'label word in the prompt:\n\n```python\n{self.code()}\n\nprint(classify("a text"))\n```\n'
        )

    def verify(self, folder: Path) -> None:
        """Raise SettingError unless the card's program gives the run's probabilities."""
        program: dict[str, Any] = {}
        with quiet():
            exec(self.code(str((folder / FOLDER).resolve())), program)  # fedgen's own text, with quoted values
        texts = example_texts(self.intake)
        found = torch.tensor([[*program["classify"](text).values()] for text in texts])
        expected = self.module.eval()(torch.from_numpy(self.intake.samples(texts, Path()))).softmax(1)
        compare("the probabilities of transformers", found, expected)
