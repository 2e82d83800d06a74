"""Random windows are read once, with or without -100, and random masks are refused."""

import pytest
import torch

from fedgen import Experiment, SettingError, load_data

TEXTS = torch.randint(2, 17, (30, 40), generator=torch.Generator().manual_seed(0))


class Samples(torch.utils.data.Dataset):
    def __init__(self, make):
        self.make = make

    def __len__(self):
        return len(TEXTS)

    def __getitem__(self, index):
        return self.make(TEXTS[index])


def window(text):
    start = int(torch.randint(20, ()))
    return text[start : start + 16]


def padded(tokens, labels):
    is_real = torch.arange(16) < torch.randint(3, 16, ())
    return tokens.where(is_real, 0), labels.where(is_real, -100)


def masked(tokens, rate=0.15):
    is_masked = torch.rand(16) < rate
    return tokens.where(~is_masked, 1), tokens.where(is_masked, -100)


def load(make):
    data = {"train": Samples(make), "test": Samples(make), "clients": 2, "partition": "iid"}
    return load_data(Experiment(data=data, model={"name": "mlp", "loss": "token_cross_entropy"}))


@pytest.mark.parametrize(
    "make",
    [
        lambda text: padded(tokens := window(text), tokens % 3),
        lambda text: padded(text[:16], torch.zeros(16, dtype=torch.int64)),
        lambda text: tuple(torch.stack(padded(tokens := window(text), tokens % 3)).flip(1)),
        lambda text: padded(tokens := window(text), tokens.roll(-1)),
        lambda text: padded(tokens := window(text), (tokens % 3).where((tokens < 9) | (torch.arange(16) == 0), -100)),
    ],
    ids=["tags", "one tag", "left padding", "next tokens", "pieces of words"],
)
def test_padded_windows_are_read(make):
    assert (load(make).y == -100).any()


@pytest.mark.parametrize(
    "make",
    [
        lambda text: masked(text[:16]),
        lambda text: masked(text[:16], rate=0.8),
        lambda text: masked(window(text)),
        lambda text: padded(*masked(window(text))),
        lambda text: (text[:16], text[1:17].where(torch.rand(16) < 0.5, -100)),
    ],
    ids=["few", "most", "in windows", "in padded windows", "only labels"],
)
def test_random_masks_are_refused(make):
    with pytest.raises(SettingError, match="masks other tokens"):
        load(make)
