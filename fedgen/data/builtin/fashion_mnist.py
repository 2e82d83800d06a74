"""Fashion-MNIST: 70,000 images of clothes of 28 x 28."""

from dataclasses import dataclass
from typing import ClassVar

from fedgen.data.builtin.download import IdxImages
from fedgen.registry import register


@register("dataset", "fashion_mnist")
@dataclass(frozen=True, kw_only=True)
class FashionMnist(IdxImages):
    """28 x 28 grey images of ten kinds of clothes, 60,000 training and 10,000 test images (fashion_mnist/).

    x[s, 1, 28, 28] in 0 .. 1.

    Raises SettingError where the files are neither there nor to be downloaded, or are damaged.
    Source: H. Xiao, K. Rasul, R. Vollgraf, arXiv 1708.07747 (2017).
    """

    title: ClassVar[str] = "Fashion-MNIST"
    folder: ClassVar[str] = "fashion_mnist"
    openml: ClassVar[dict[str, object]] = {"data_id": 40996}
    counts: ClassVar[tuple[int, ...]] = (6_000,) * 10
    first_labels: ClassVar[tuple[int, ...]] = (9, 0, 0, 3, 0, 2, 7, 2, 5, 5)
    classes: ClassVar[tuple[str, ...]] = (
        *("T-shirt", "trouser", "pullover", "dress", "coat"),
        *("sandal", "shirt", "sneaker", "bag", "ankle boot"),
    )

    display_name = "Fashion-MNIST"
