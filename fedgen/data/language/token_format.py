"""Infers the form of a data set's token sequences."""

from pathlib import Path

from torch import Tensor

from fedgen.contracts.dataset import Dataset
from fedgen.contracts.token_format import TokenFormat
from fedgen.data.language.texts import Tokens, padding_mask
from fedgen.data.language.token_intake import TokenInputReader

INSPECTED = 1000
"""The number of test samples from which the form is inferred."""


def infer_token_format(dataset: Dataset, padding: int | None, folder: Path) -> TokenFormat:
    """Infer the form from the test samples. `padding` is the token that the experiment declares, if any."""
    is_pair = dataset.test_x.dim() == 3
    x = dataset.test_x[:INSPECTED, 0] if is_pair else dataset.test_x[:INSPECTED]
    intake = dataset.intake if isinstance(dataset.intake, Tokens | TokenInputReader) else None
    known = (intake.padding if intake else None, dataset.text_form.padding, padding)
    padding = next((token for token in known if token is not None), _likely_padding(x))
    last = x.gather(1, (lengths_of(x, padding) - 1).clamp_min(0)[:, None])
    opening, closing = (int(len(x) > 1 and len(tokens.unique()) == 1) for tokens in (x[:, 0], last))
    always_padded = padding is not None and bool((x[:, -1] == padding).all())
    return TokenFormat(
        padding, opening, closing, always_padded, intake if intake and intake.tokenizer else None, folder, is_pair
    )


def lengths_of(x: Tensor, padding: int | None) -> Tensor:
    """Return int64[s], the number of tokens of x[s, t] before the padding."""
    return x.new_full((len(x),), x.shape[1]) if padding is None else x.shape[1] - padding_mask(x, padding).sum(1)


def _likely_padding(x: Tensor) -> int | None:
    """Return the token that fills the last two positions of x[s, t] far more often than the first two, if any."""
    ends = x[(x[:, -2:] == x[:, -1:]).all(1), -1]
    if not len(ends):
        return None
    token = int(ends.mode().values)
    at_start = int((x[:, :2] == token).all(1).sum())
    return token if int((ends == token).sum()) > max(4 * at_start, 0.02 * len(x), 1) else None
