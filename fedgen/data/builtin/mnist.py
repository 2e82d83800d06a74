"""MNIST: 70,000 handwritten digits of 28 x 28."""

from dataclasses import dataclass
from typing import ClassVar

from fedgen.data.builtin.download import IdxImages
from fedgen.registry import register


@register("dataset", "mnist")
@dataclass(frozen=True, kw_only=True)
class Mnist(IdxImages):
    """28 x 28 grey handwritten digits, 60,000 training and 10,000 test images (mnist/mnist.npz).

    x[s, 1, 28, 28] in 0 .. 1.  Every source gives the same data hash, whatever the order of its samples.

    Raises SettingError where the file is neither there nor to be downloaded, or is no MNIST file.
    Source: Y. LeCun, L. Bottou, Y. Bengio, P. Haffner, Gradient-based learning applied to document recognition, 1998.
    """

    title: ClassVar[str] = "MNIST"
    folder: ClassVar[str] = "mnist"
    openml: ClassVar[dict[str, object]] = {"name": "mnist_784", "version": 1}
    first_labels: ClassVar[tuple[int, ...]] = (5, 0, 4, 1, 9, 2, 1, 3, 1, 4)

    display_name = "MNIST"
