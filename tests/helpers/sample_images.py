"""One image in several colour modes and file formats."""

from collections.abc import Callable
from typing import Any

import numpy as np
from PIL import Image

RED_CROSS = np.full((6, 6, 3), 255, np.uint8)

RED_CROSS[2, :] = RED_CROSS[:, 1] = (200, 20, 20)


def upright(pixels: Any, mark: int, turned: Callable[[Any], Any]) -> tuple[Any, dict[str, Any]]:
    """A picture as a camera saves it that says how to hold it."""
    exif = Image.Exif()
    exif[0x0112] = mark
    return Image.fromarray(np.ascontiguousarray(turned(pixels))), {"exif": exif}


def transparent(pixels: Any, hidden: tuple[int, int, int]) -> Any:
    """White is transparent, over another colour that nobody sees."""
    clear = (pixels == 255).all(2)
    alpha = np.where(clear, 0, 255).astype(np.uint8)
    return Image.fromarray(np.dstack([np.where(clear[..., None], np.uint8(hidden), pixels), alpha]))


def as_cmyk(pixels: Any) -> Any:
    return Image.fromarray(pixels).convert("CMYK")


COLOURED: dict[str, Callable[[], tuple[Any, dict[str, Any]]]] = {
    "plain": lambda: (Image.fromarray(RED_CROSS), {}),
    "palette": lambda: (Image.fromarray(RED_CROSS).quantize(8), {}),
    "turned right": lambda: upright(RED_CROSS, 6, lambda x: np.rot90(x)),
    "turned left": lambda: upright(RED_CROSS, 8, lambda x: np.rot90(x, -1)),
    "upside down": lambda: upright(RED_CROSS, 3, lambda x: np.rot90(x, 2)),
    "mirrored": lambda: upright(RED_CROSS, 2, lambda x: x[:, ::-1]),
    "transparent over black": lambda: (transparent(RED_CROSS, (0, 0, 0)), {}),
    "transparent over green": lambda: (transparent(RED_CROSS, (0, 255, 0)), {}),
    "transparent palette": lambda: (transparent(RED_CROSS, (0, 0, 0)).quantize(8), {}),
    "CMYK": lambda: (as_cmyk(RED_CROSS), {}),
}
