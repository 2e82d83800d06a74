"""Images for a first experiment: boats, fish, houses and trees, drawn at random, the same in every call."""

from collections.abc import Callable, Mapping
from pathlib import Path
from random import Random
from types import MappingProxyType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from PIL.ImageDraw import ImageDraw

SIDE = 64
SPLITS = ("train",) * 48 + ("test",) * 12
"""The split of each image of a class."""

Colour = tuple[int, int, int]
Box = tuple[float, float, float]
"""Left, top and side of the square that a thing fills."""


def draw_images(folder: Path) -> None:
    """Write FOLDER/SPLIT/CLASS/NUMBER.png."""
    from PIL import Image, ImageDraw

    random = Random(0)
    for name, draw in THINGS.items():
        for number, split in enumerate(SPLITS):
            (folder / split / name).mkdir(parents=True, exist_ok=True)
            image = Image.new("RGB", (4 * SIDE, 4 * SIDE), _colour(random, 150, 255))
            side = random.uniform(0.4, 0.8) * 4 * SIDE
            left, top = (random.uniform(0, 4 * SIDE - side) for _ in range(2))
            draw(ImageDraw.Draw(image), (left, top, side), random)
            image = image.rotate(random.uniform(-15, 15), fillcolor=image.getpixel((0, 0)))
            image.resize((SIDE, SIDE), Image.Resampling.LANCZOS).save(folder / split / name / f"{number:02}.png")


def _colour(random: Random, low: int = 0, high: int = 170) -> Colour:
    return random.randint(low, high), random.randint(low, high), random.randint(low, high)


def _at(box: Box, *places: tuple[float, float]) -> list[tuple[float, float]]:
    """Places in a square of side 1 as places in the image."""
    left, top, side = box
    return [(left + x * side, top + y * side) for x, y in places]


def _boat(draw: ImageDraw, box: Box, random: Random) -> None:
    draw.polygon(_at(box, (0, 0.7), (1, 0.7), (0.8, 0.95), (0.2, 0.95)), _colour(random))
    draw.rectangle(_at(box, (0.47, 0.05), (0.51, 0.7)), _colour(random))
    draw.polygon(_at(box, (0.53, 0.05), (0.95, 0.62), (0.53, 0.62)), _colour(random))
    if random.random() < 0.5:
        draw.polygon(_at(box, (0.45, 0.2), (0.45, 0.62), (0.12, 0.62)), _colour(random))


def _fish(draw: ImageDraw, box: Box, random: Random) -> None:
    colour = _colour(random)
    draw.ellipse(_at(box, (0, 0.28), (0.75, 0.72)), colour)
    draw.polygon(_at(box, (0.68, 0.5), (1, 0.25), (1, 0.75)), colour)
    draw.polygon(_at(box, (0.3, 0.32), (0.5, 0.12), (0.55, 0.34)), _colour(random))
    draw.ellipse(_at(box, (0.12, 0.41), (0.19, 0.48)), "white")


def _house(draw: ImageDraw, box: Box, random: Random) -> None:
    draw.rectangle(_at(box, (0.12, 0.45), (0.88, 0.98)), _colour(random))
    draw.polygon(_at(box, (0, 0.45), (0.5, 0.05), (1, 0.45)), _colour(random))
    draw.rectangle(_at(box, (0.42, 0.68), (0.58, 0.98)), _colour(random))
    for left in (0.2, 0.66)[: random.randint(1, 2)]:
        draw.rectangle(_at(box, (left, 0.55), (left + 0.14, 0.7)), "white")


def _tree(draw: ImageDraw, box: Box, random: Random) -> None:
    draw.rectangle(_at(box, (0.43, 0.55), (0.57, 1)), _colour(random))
    leaves = _colour(random)
    if random.random() < 0.5:
        for top in (0.0, 0.2, 0.4):
            draw.polygon(_at(box, (0.5, top), (0.15, top + 0.35), (0.85, top + 0.35)), leaves)
    else:
        for x, y in ((0.1, 0.2), (0.4, 0.2), (0.25, 0.0)):
            draw.ellipse(_at(box, (x, y), (x + 0.5, y + 0.48)), leaves)


THINGS: Mapping[str, Callable[[ImageDraw, Box, Random], None]] = MappingProxyType(
    {"boat": _boat, "fish": _fish, "house": _house, "tree": _tree}
)
"""Class -> what draws one."""
