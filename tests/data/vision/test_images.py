"""A picture is what a person sees, whatever the format of its file. The right pixels are those that were saved."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from data_files import load
from PIL import Image, ImageCms
from sample_images import COLOURED, RED_CROSS

from fedgen.errors import SettingError

GREY = np.arange(36, dtype=np.uint8).reshape(6, 6) * 7


def saved(folder: Path, picture: Any, options: dict[str, Any], name: str = "") -> None:
    """Two classes of five such pictures each."""
    for label in ("a", "b"):
        (folder / label).mkdir(parents=True, exist_ok=True)
        for each in range(5):
            picture.save(folder / label / f"{name}{each}.{'tif' if picture.mode == 'CMYK' else 'png'}", **options)


@pytest.mark.parametrize("size", [None, (3, 4)])
@pytest.mark.parametrize("form", COLOURED)
def test_colours_are_the_same_in_every_format(form: str, size: tuple[int, int] | None, tmp_path: Path) -> None:
    """Scaled as Pillow scales the picture that was saved."""
    picture, options = COLOURED[form]()
    saved(tmp_path / "images", picture, options)
    found = load(tmp_path, "images", size=size).x[0]
    wanted = Image.fromarray(RED_CROSS)
    wanted = wanted if size is None else wanted.resize((size[1], size[0]))
    torch.testing.assert_close(found, torch.tensor(np.array(wanted)).permute(2, 0, 1) / 255, atol=0.005, rtol=0)


def test_grey_images_are_the_same_in_every_format(tmp_path: Path) -> None:
    plain = Image.fromarray(GREY)
    deep = Image.fromarray(GREY.astype(np.uint16) * 257)
    alpha = Image.merge("LA", [plain, Image.new("L", (6, 6), 255)])
    for name, picture in {"plain": plain, "deep": deep, "alpha": alpha}.items():
        saved(tmp_path / name, picture, {})
        saved(tmp_path / "all", picture, {}, name)
        found = load(tmp_path, "images", path=name).x
        torch.testing.assert_close(found[0, 0], torch.from_numpy(GREY / np.float32(255)))
    everything = load(tmp_path, "images", path="all").x
    assert everything.shape[1:] == (1, 6, 6)
    assert float((everything - everything[0]).abs().max()) < 1e-6


def test_sixteen_bits_keep_their_digits(tmp_path: Path) -> None:
    pixels = np.arange(36, dtype=np.uint16).reshape(6, 6) + 1000
    saved(tmp_path / "images", Image.fromarray(pixels), {})
    torch.testing.assert_close(load(tmp_path, "images").x[0, 0], torch.from_numpy(pixels / np.float32(65535)))


@pytest.mark.ci
def test_a_colour_profile_is_applied(tmp_path: Path) -> None:
    """A screen whose red is sRGB's blue, and the other way round; a damaged profile is left out, as viewers do."""
    srgb = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    renamed = srgb.replace("sRGB".encode("utf-16-be"), "swap".encode("utf-16-be"))
    swapped = renamed.replace(b"rXYZ", b"????").replace(b"bXYZ", b"rXYZ").replace(b"????", b"bXYZ")
    plain = torch.from_numpy(RED_CROSS).permute(2, 0, 1) / 255
    for name, profile, wanted in (("sRGB", srgb, plain), ("swap", swapped, plain.flip(0)), ("none", b"none", plain)):
        saved(tmp_path / name, Image.fromarray(RED_CROSS), {"icc_profile": profile})
        found = load(tmp_path, "images", path=name).x[0]
        torch.testing.assert_close(found, wanted, atol=0.02, rtol=0)


def test_images_of_other_libraries_are_read_alike(tmp_path: Path, user_module: Callable[[str, str], Path]) -> None:
    user_module(
        "gallery",
        "from sample_images import COLOURED\n"
        "def pictures():\n"
        "    forms = ['plain', 'palette', 'transparent palette', 'CMYK']\n"
        "    return [(COLOURED[form]()[0], each % 2) for form in forms for each in range(5)]\n",
    )
    data = load(tmp_path, "gallery:pictures")
    wanted = torch.from_numpy(RED_CROSS).permute(2, 0, 1) / 255
    assert float((data.x - wanted).abs().max()) < 0.005


def test_bytes_and_the_same_numbers_as_fractions_are_one_image(tmp_path: Path) -> None:
    images = np.stack([GREY] * 8)
    labels = np.arange(8) % 2
    np.savez(tmp_path / "mine.npz", x_train=images, y_train=labels, x_test=images.astype(np.float64), y_test=labels)
    data = load(tmp_path, "images", path="mine.npz")
    assert torch.equal(data.x, data.test_x)


@pytest.mark.parametrize("layout", ["{domain}/{label}", "{part}/{domain}/{label}"])
def test_folders_of_classes_may_lie_in_folders_of_domains(layout: str, tmp_path: Path) -> None:
    """Each domain has its share of test pictures, and its own accuracy."""
    for place, domain in enumerate(("photo", "sketch")):
        for part in ("train", "test"):
            for label in ("cat", "dog"):
                folder = tmp_path / "images" / layout.format(part=part, domain=domain, label=label)
                folder.mkdir(parents=True, exist_ok=True)
                for each in range(5):
                    Image.fromarray(GREY + place).save(folder / f"{part}{each}.png")
    data = load(tmp_path, "images", test=0.2)
    assert (data.classes, data.domains) == (("cat", "dog"), ("photo", "sketch"))
    for x, y, domain in ((data.x, data.y, data.domain), (data.test_x, data.test_y, data.test_domain)):
        assert domain is not None
        assert torch.equal(domain, (x[:, 0, 0, 0] * 255).round().long())
        assert len({*torch.bincount(2 * domain + y).tolist()}) == 1
    (tmp_path / "images" / "clip").mkdir()
    if layout.startswith("{domain}"):
        with pytest.raises(SettingError, match=r"photo holds folders, and .*clip does not"):
            load(tmp_path, "images")
