"""Classification by prompting: a language model predicts a label word at the mask position, even before training."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from fedgen.contracts.targets import Targets
from fedgen.data.hub_models import HUGE_MODEL_PARAMETERS, HubSnapshot
from fedgen.data.language.texts import padding_mask
from fedgen.errors import SettingError
from fedgen.models.base.planned_sizes import used_width
from fedgen.models.hub.mask_position import find_narrowed_part, looking_at, narrow_to_mask, path_of
from fedgen.models.hub.pretrained import causal_loader, filler, from_folder
from fedgen.models.hub.prompt_trial import PromptFindings, find_once

TEXT, GAP = "{text}", "{gap}"

TWO_CLASSES = ("terrible", "great")
"""Label words of reviews, negative before positive."""


WORDS = 64
"""The number of common words with which the states at the mask position are calibrated."""


CERTAINTY = 0.3
"""The factor on the pretrained scores: a model is more confident about words than it is right about classes."""


class LabelWords(nn.Module):
    """Calibrated scores of the label words for the state x at the mask position.

    scores = (known + weight / deviation) (x - mean) + bias, where `known` is pretrained and weight and bias start at 0.
    Mean and deviation are those of content-free texts. They cancel word frequencies, and tame the few states that are a
    hundred times larger than others and nearly constant, which would dominate a step.

    Source: T. Zhao et al., Calibrate Before Use, arXiv 2102.09690 (2021), with common words as content-free texts.
    """

    known: Tensor
    mean: Tensor
    deviation: Tensor

    def __init__(self, model: Any, words: Sequence[int]) -> None:
        super().__init__()
        whole = model.get_output_embeddings()
        self.words = tuple(words)
        self.had_bias = whole.bias is not None
        self.weight = nn.Parameter(torch.zeros(len(words), whole.in_features))
        self.bias = nn.Parameter(torch.zeros(len(words)))
        self.register_buffer("known", CERTAINTY * whole.weight.detach()[[*words]])
        self.register_buffer("mean", torch.zeros(whole.in_features))
        self.register_buffer("deviation", torch.ones(whole.in_features))

    def forward(self, x: Tensor) -> Tensor:
        return functional.linear(x - self.mean, self.known + self.weight / self.deviation, self.bias)

    def as_linear(self) -> tuple[Tensor, Tensor]:
        """Return the weight [c, h] and the bias [c] of the linear layer that gives the same scores."""
        weight = (self.known + self.weight / self.deviation).detach()
        return weight, self.bias.detach() - weight @ self.mean


class Prompted(nn.Module):
    """The label words' scores at the mask position after each text int64[b, t], from a masked or causal model.

    A text begins with `first` special tokens and may finish with `end`. `before` and `after` are the prompt's tokens
    around it, with the mask at position `gap` of `after`. The class `loader` of transformers has read the model from
    the folder `home`. `last` is the path of the part that computes only the mask position.
    """

    before: Tensor
    after: Tensor

    def __init__(
        self,
        model: Any,
        home: str,
        loader: str,
        padding: int,
        first: int,
        end: int | None,
        before: Sequence[int],
        after: Sequence[int],
        gap: int,
    ) -> None:
        super().__init__()
        self.model = model
        self.home = home
        self.loader = loader
        self.last = ""
        self.first = first
        self.padding = padding
        self.end = padding if end is None else end
        for name, tokens in (("before", before), ("after", after)):
            self.register_buffer(name, torch.tensor(tokens, dtype=torch.int64), persistent=False)
        self.gap = gap

    def forward(self, ids: Tensor) -> Tensor:
        lengths = self._count_words(ids)
        ids = ids[:, : used_width(ids, self.text_width)]
        samples = ids.shape[0]
        before, after = (part.expand(samples, -1) for part in (self.before, self.after))
        room = torch.full_like(after, self.padding)
        tokens = torch.cat([ids[:, : self.first], before, ids[:, self.first :], room], 1)
        ends = lengths + len(self.before)
        tokens = tokens.scatter(1, ends + torch.arange(len(self.after), device=ids.device), after)
        mask = torch.arange(tokens.shape[1], device=ids.device) < ends + len(self.after)
        return self._scores(tokens, mask.long(), ends + self.gap)

    @property
    def prompt_length(self) -> int:
        return len(self.before) + len(self.after)

    def text_width(self, ids: Tensor) -> int:
        """Return the number of positions that the longest text takes, without its end."""
        return max(self.first, int(self._count_words(ids).max()))

    def _count_words(self, ids: Tensor) -> Tensor:
        """Return int64[b, 1], the tokens of each text without its end and its padding."""
        return (~padding_mask(ids.masked_fill(ids == self.end, self.padding), self.padding)).sum(1, keepdim=True)

    def _scores(self, tokens: Tensor, mask: Tensor, mask_positions: Tensor) -> Tensor:
        """[b, c] at mask_positions[b, 1]."""
        with looking_at(self.model.get_submodule(self.last), mask_positions):
            return self.model(input_ids=tokens, attention_mask=mask).logits[:, 0]  # type: ignore[no-any-return]

    def find(self, texts: Sequence[Sequence[int]], device: torch.device) -> PromptFindings:
        """Narrow the model, and measure the mask position's states for these tokenised texts, on the device."""
        self.narrow(find_narrowed_part(self.model, device))
        words = self.model.get_output_embeddings()
        states: list[Tensor] = []
        handle = words.register_forward_pre_hook(lambda layer, inputs: states.append(inputs[0].flatten(0, -2).float()))
        rows = [torch.tensor(text) for text in texts]
        with torch.no_grad():
            self.eval()(nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=self.padding).to(device))
        handle.remove()
        deviation = states[0].std(0) + 1e-3 * states[0].std()
        return PromptFindings(self.last, tuple(states[0].mean(0).tolist()), tuple(deviation.tolist()))

    def narrow(self, path: str) -> None:
        """Let the part with this path compute only the mask position, unless a part does so already."""
        if not self.last:
            self.last = path
            narrow_to_mask(self.model, path)


def load_prompted_model(
    snapshot: HubSnapshot, named: str, targets: Targets, prompt: str, words: Sequence[str], length: int
) -> Prompted:
    """Load a model with this prompt and a label word for each class. `named` is the setting, for errors."""
    if targets.kind != "classes":
        raise SettingError(f"model.prompt is for classes, and the targets of the data are {targets.kind}; leave it out")
    if prompt.count(TEXT) != 1 or prompt.count(GAP) != 1 or prompt.index(TEXT) > prompt.index(GAP):
        raise SettingError(f"model.prompt = {prompt!r}: expected {TEXT} and then {GAP}, as in '{TEXT} It was {GAP}.'")
    words = words or (TWO_CLASSES if len(targets.names) == 2 else ())
    if len(words) != len(targets.names):
        classes = ", ".join(targets.names[:10])
        raise SettingError(
            f"model.words: {len(words)} words for the classes {classes}; give one for each, in this order"
        )
    folder = str(snapshot.folder)
    tokenizer = from_folder("AutoTokenizer", folder)
    mask = tokenizer.mask_token
    loader = causal_loader(from_folder("AutoConfig", folder)) if mask is None else "AutoModelForMaskedLM"
    model, loading_info = from_folder(loader, folder, use_safetensors=True, output_loading_info=True)
    if loading_info["missing_keys"]:
        raise SettingError(
            f"model.prompt: {named} has no pretrained language-model head "
            f"(missing weight: {sorted(loading_info['missing_keys'])[0]}); "
            "leave the prompt out, or name a language model"
        )

    def tokens(text: str) -> list[int]:
        return list(tokenizer(text, add_special_tokens=False)["input_ids"])

    before, after = prompt.split(TEXT)
    if mask is None:
        after = after.partition(GAP)[0].rstrip()
        row = tokens(after)
        gap = len(row) - 1  # whose next token is the word
    else:
        end = tokenizer.sep_token_id
        row = [*tokens(after.replace(GAP, mask)), *([] if end is None else [end])]
        gap = row.index(tokenizer.mask_token_id)
    label_words = LabelWords(model, [_token(tokens, word, named) for word in words])
    if model.num_parameters() < HUGE_MODEL_PARAMETERS:  # else the passes below read the mapped files, in their dtype
        model.float()
    model.set_output_embeddings(label_words)
    longest = getattr(model.config, "max_position_embeddings", None)
    needed = length + len(row) + len(tokens(before))
    if longest is not None and needed > longest:
        raise SettingError(f"{named} reads {longest:,} tokens, and rows have {needed:,}; lower data.dataset.length")
    end = tokenizer.eos_token_id if mask is None else tokenizer.sep_token_id
    plain = tokens("a")
    first = tokenizer("a")["input_ids"].index(plain[0])
    module = Prompted(model, folder, loader, filler(tokenizer), first, end, tokens(before), row, gap)

    def run_trial(device: torch.device) -> PromptFindings:
        return module.find([tokenizer(word)["input_ids"] for word in _common_words(tokenizer)], device)

    findings = find_once(snapshot.revision, prompt, module, run_trial)
    module.narrow(findings.last if findings else path_of(model, model.base_model))
    if findings:
        label_words.mean, label_words.deviation = torch.tensor(findings.mean), torch.tensor(findings.deviation)
    return module


def _token(tokens: Callable[[str], list[int]], word: str, named: str) -> int:
    """Return the single token of a word within a sentence."""
    found = tokens(f" {word}")
    if len(found) != 1:
        raise SettingError(f"model.words: {word!r} is {len(found)} tokens of {named}; choose a more common word")
    return found[0]


def _common_words(tokenizer: Any) -> list[str]:
    """Pick whole words from all over the tokenizer's vocabulary."""
    pieces = sorted(tokenizer.get_vocab().items(), key=lambda piece: piece[1])
    texts = [piece.lstrip("\u0120\u2581") for piece, _ in pieces]  # marks of a blank before a word
    words = [*dict.fromkeys(text for text in texts if text.isalpha())]
    return words[:: -(-len(words) // WORDS)]
