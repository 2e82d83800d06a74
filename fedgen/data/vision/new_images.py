"""Converts image files and Pillow images to the input of a trained model. Exported folders get a copy."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from fedgen.basics.arrays import Array
from fedgen.data.vision.image_decoding import as_seen, model_input


def new_images(images: Sequence[Any], shape: tuple[int, int, int], scales: bool, reading: int) -> Array:
    """Return float32[s, *shape] from paths or Pillow images. The other arguments are those of `ImageInputReader`."""
    import PIL.Image

    x = np.empty((len(images), *shape), np.float32)
    for place, sample in enumerate(images):
        if isinstance(sample, PIL.Image.Image):
            x[place] = model_input(as_seen(sample, reading), f"image {place + 1}", shape, scales, reading)
        else:
            with PIL.Image.open(sample) as image:
                x[place] = model_input(as_seen(image, reading), str(sample), shape, scales, reading)
    return x
