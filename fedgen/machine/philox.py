"""The random generator Philox4x32-10 in torch operations, for any device.

Philox has no state. It scrambles a *counter* of four 32-bit words with a *key* of two, and the result is a *block* of
four random words. Any block can thus be computed by itself. Torch lacks arithmetic on unsigned 32-bit integers, so each
word is held in an int64.

Source: J. Salmon et al., Parallel random numbers: as easy as 1, 2, 3, SC 2011.
"""

import torch
from torch import Tensor

WORD_MASK = 0xFFFFFFFF

ROUNDS = 10
MULTIPLIERS = 0xD2511F53, 0xCD9E8D57
KEY_INCREMENTS = 0x9E3779B9, 0xBB67AE85
"""The constants of Philox4x32-10, as published."""


def generate_words(seed: int, counters: Tensor, first_word: int, word_count: int) -> Tensor:
    """Return int64[k, word_count], the words of k streams from `first_word` on, on the device of `counters`.

    The key is the 64-bit seed. The counter of a block is its index, followed by its stream's row of counters[k, 3].
    """
    # The four words of the counters, in shapes that broadcast to [k, blocks].
    word0 = torch.arange(first_word // 4, -(-(first_word + word_count) // 4), device=counters.device)[None]
    word1, word2, word3 = counters.split(1, dim=1)
    key0, key1 = seed & WORD_MASK, seed >> 32
    for _ in range(ROUNDS):
        # A round multiplies two of the words, and mixes the high halves of the products with the others and the key.
        high0, low0 = _multiply(word0, MULTIPLIERS[0])
        high2, low2 = _multiply(word2, MULTIPLIERS[1])
        word0 = high2 ^ word1 ^ key0
        word2 = high0 ^ word3 ^ key1
        word1 = low2
        word3 = low0
        key0 = (key0 + KEY_INCREMENTS[0]) & WORD_MASK
        key1 = (key1 + KEY_INCREMENTS[1]) & WORD_MASK
    blocks = torch.stack([word0, word1, word2, word3], dim=-1)
    return blocks.flatten(1)[:, first_word % 4 : first_word % 4 + word_count]


def _multiply(word: Tensor, multiplier: int) -> tuple[Tensor, Tensor]:
    """Return the high and the low word of a 64-bit product.

    The product itself could overflow int64. This computes word * (multiplier - 2**32) instead, which has the same low
    word, and a high word that is smaller by `word`.
    """
    product = word * (multiplier - 2**32)
    return (product >> 32) + word, product & WORD_MASK
