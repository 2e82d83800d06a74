"""The trained generator of this folder, for which torch is enough: load().sample(100).

generator.pt2 makes samples from noise and labels.  Where jury.pt2 is there, more are made than are wanted, and the
discriminators in it choose those that look most like their label; vary.pt2 then changes each a little.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

AT_ONCE = 500
"""Samples made at once."""


def load(folder: str | Path = Path(__file__).parent) -> Generator:
    """The generator of an exported folder."""
    return Generator(Path(folder))


class DrawSeeds:
    """The seeds of a generator's draws. Those without one get 0 first, and then others."""

    STEP = 0x9E3779B1  # odd, so that no seed repeats, and large, so that they stay away from a user's seeds

    def __init__(self) -> None:
        self.unseeded_draws = 0

    def resolve(self, seed: int | None) -> int:
        if seed is None:
            seed = self.unseeded_draws * self.STEP % 2**32
            self.unseeded_draws += 1
        return seed


class Generator:
    """An exported generator. The label of a sample is an index into `classes`."""

    def __init__(self, folder: Path) -> None:
        self.card: dict[str, Any] = json.loads((folder / "card.json").read_text("utf-8"))
        self.classes: list[str] = self.card["classes"]
        self.seeds = DrawSeeds()
        named = {part: self.card["programs"][part] for part in ("generator", "jury", "vary")}
        try:
            self.programs = {part: torch.export.load(folder / name).module() for part, name in named.items() if name}
        except Exception as error:
            needed = f"torch {self.card['programs'].get('torch', 'of its time')}, and this is {torch.__version__}"
            raise RuntimeError(f"the programs in {folder} need {needed}: {error}") from error

    def sample(
        self, n: int, labels: str | Sequence[str] | None = None, seed: int | None = None
    ) -> tuple[Tensor, Tensor]:
        """Draw (x[n, ...] in the units of the data, labels y[n]): the same for the same seed, and new ones without.

        `labels` is a class name for all samples or for each, "balanced", or None for the training data's frequencies.
        """
        seed = self.seeds.resolve(seed)
        y = self.labels(n, labels, seed)
        return self.draw(y, seed), y

    def labels(self, n: int, labels: str | Sequence[str] | None = None, seed: int = 0) -> Tensor:
        """int64[n]; see `sample`."""
        if labels is None:
            label_distribution = torch.tensor(self.card["label_law"]).double()
            return torch.multinomial(
                label_distribution, n, replacement=True, generator=torch.Generator().manual_seed(seed)
            )
        if not self.card["conditional"]:
            raise ValueError("no class can be asked for, because the generator has an unconditional objective")
        if labels == "balanced":
            return torch.arange(n) % len(self.classes)
        names = [labels] * n if isinstance(labels, str) else [*labels]
        if unknown := [name for name in names if name not in self.classes]:
            raise ValueError(f"there is no class {unknown[0]!r}; the generator knows {', '.join(self.classes)}")
        return torch.tensor([self.classes.index(name) for name in names])

    def draw(self, y: Tensor, seed: int | None = None) -> Tensor:
        """x[n, ...] with the labels y[n]."""
        seed = self.seeds.resolve(seed)
        random = torch.Generator().manual_seed(seed)
        labels = self.candidates(y) if "jury" in self.programs else y
        noise = torch.randn(len(labels), self.card["latent"], generator=random)
        with torch.no_grad():
            x = self.generated(noise, labels, random)
            if "jury" in self.programs:
                x = x[self.likeliest(x, labels, y)]
            if "vary" in self.programs:
                varying = torch.Generator().manual_seed(seed + 1)
                widths = self.card["programs"]["uniforms"]
                numbers = torch.cat([torch.rand(len(x), width, generator=varying) for width in widths], 1)
                x = in_blocks(self.programs["vary"], x, numbers)
        return x

    def generated(self, noise: Tensor, y: Tensor, random: torch.Generator) -> Tensor:
        """x[n, ...] of the generator, or where there are several of one that is drawn for each sample."""
        network = self.programs["generator"]
        if self.card["generators"] == 1:
            return in_blocks(network, noise, y)
        sources = self.sources(y, random)
        order = sources.argsort(stable=True)
        parts = [
            in_blocks(lambda z, labels, number=number: network(z, labels, number), noise[rows], y[rows])
            for number in sources.unique()
            for rows in [sources == number]
        ]
        return torch.cat(parts)[order.argsort()]

    def sources(self, y: Tensor, random: torch.Generator) -> Tensor:
        """int64[n]: the generator of each sample, by how many samples of its label each has learned from."""
        if self.card["known"] is None:
            return torch.randint(self.card["generators"], y.shape, generator=random)
        known = torch.tensor(self.card["known"]).double()
        sources = torch.empty_like(y)
        for label in y.unique():
            rows = y == label
            shares = known[:, label] if known[:, label].any() else torch.ones(len(known)).double()
            sources[rows] = torch.multinomial(
                shares / shares.sum(), int(rows.sum()), replacement=True, generator=random
            )
        return sources

    def candidates(self, y: Tensor) -> Tensor:
        """int64[c]: labels of the samples among which those with labels y[n] are chosen."""
        wanted = torch.bincount(y)
        return torch.arange(len(wanted)).repeat_interleave((wanted / self.card["jury"]["keep"]).ceil().long())

    def likeliest(self, x: Tensor, candidate_labels: Tensor, y: Tensor) -> Tensor:
        """int64[n]: which of the candidates x[c, ...] with candidate_labels[c] are those with labels y[n]."""
        jury = self.programs["jury"]
        likeness = torch.zeros(len(x)).double()
        for member in torch.arange(self.card["jury"]["members"]):
            likeness += in_blocks(lambda x, labels, member=member: jury(x, labels, member), x, candidate_labels)
        best = torch.empty_like(y)
        for label in y.unique():
            there = (candidate_labels == label).nonzero()[:, 0]
            order = likeness[there].argsort(descending=True, stable=True)[: int((y == label).sum())]
            best[y == label] = there[order.sort().values]
        return best

    def pixels(self, x: Tensor) -> Tensor:
        """Bytes [n, height, width] of images x[n, 1, height, width], or [n, height, width, 3] of those in colour."""
        black, white = self.card["range"]
        shares = ((x.float() - black) / max(white - black, 1e-12)).clamp(0, 1).movedim(1, -1)
        pixels: Tensor = (255 * shares).round().to(torch.uint8)
        return pixels[..., 0] if pixels.shape[-1] == 1 else pixels


def in_blocks(program: Callable[..., Tensor], *inputs: Tensor) -> Tensor:
    """Run a program on inputs [n, ...], block by block."""
    blocks = zip(*(each.split(AT_ONCE) for each in inputs), strict=True)
    return torch.cat([program(*block) for block in blocks])
