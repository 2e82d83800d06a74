"""A small GPT, trained on one corpus by federated averaging, and finetuned on another with one byte a step."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor, nn

from benchmarks.harness import spread, table
from benchmarks.spsa.language import experiment, places, scores, weights_of
from fedgen import Experiment, run
from fedgen.federation import Federation

START, EXAMPLE = "spsa-gpt-start", "spsa-gpt"
GRADIENTS: dict[str, object] = {
    "model.trained": "all",
    "training.method": "sgd",
    "training.optimizer": {"name": "adam", "lr": 0.001},
    "training.schedule": "constant",
    "training.steps": 20,
    "federation.rounds": 10,
}
"""As many forward passes of a client as in the example: 2 x 100."""

ROWS: dict[str, Mapping[str, object]] = {"one byte a step": {}, "gradients, 10 rounds of FedAvg": GRADIENTS}


def continue_tokens(
    model: nn.Module, start: Tensor, count: int, generator: torch.Generator, heat: float = 1.0
) -> Tensor:
    """int64[t + count]: tokens start[t], and those that a model draws after them; heat: of the softmax."""
    tokens = start
    with torch.no_grad():
        for _ in range(count):
            chances = torch.softmax(model(tokens[None])[0, -1] / heat, dim=0)
            tokens = torch.cat([tokens, torch.multinomial(chances, 1, generator=generator)])
    return tokens


def written(tokens: Iterable[str]) -> str:
    """The text that the names of tokens are of.

    >>> written(["n", "Ã©", "\\n"])
    'né\\n'
    """
    return "".join(tokens).encode("latin-1").decode("utf-8", "replace")


def gpt(seeds: list[int], tiny: bool) -> str:
    """Perplexity on 3,080 questions to a bank (Banking77, test) of a GPT of 930,000 weights that was trained on film
    reviews (SST-2), before and after 8 clients finetuned it on 10,003 others. Every client makes 200 forward passes of
    4 sequences of 64 tokens. Seeds are those of the finetuning. Learning rates were chosen on training sequences that
    no client held. Below the table, what the model writes."""
    short = {"federation.rounds": 1, "training.batch_size": 2} if tiny else {}
    rows, said = [], []
    with places(tiny) as (folder, data):
        start = weights_of(run(experiment(START, data, short), folder / "start"))
        for name, settings in ROWS.items():
            found, seconds = [], []
            for seed in seeds:
                own = {"experiment.seed": seed, **settings, **short}
                begun = time.process_time()
                tuned = run(experiment(EXAMPLE, data, own | start), folder / f"{name} {seed}")
                seconds.append(time.process_time() - begun)
                found.append(scores(experiment(EXAMPLE, data, weights_of(tuned)))["perplexity"])
            sent = sum(record.bytes.up for record in tuned.records) / 8
            rows.append([name, spread(found), f"{sent:,.0f}", spread(seconds, 0)])
            said.append(f"After {name}: {_said(experiment(EXAMPLE, data, weights_of(tuned)))}")
        before = experiment(EXAMPLE, data, start)
        rows.insert(0, ["none", spread([scores(before)["perplexity"]]), "0", "0"])
        said.insert(0, f"Before: {_said(before)}")
    return table(("finetuning", "perplexity", "bytes a client sends", "CPU s"), rows) + "\n\n" + "\n\n".join(said)


def _said(tried: Experiment) -> str:
    """What the model that an experiment begins with writes, from the beginning of a text on."""
    federation = Federation(tried)
    start = torch.tensor([ord("\n")])
    tokens = continue_tokens(federation.learner.model.module, start, 60, torch.Generator().manual_seed(0), heat=0.8)
    return repr(written(federation.dataset.classes[token] for token in tokens).strip())
