"""Widens ranges to round bounds, as the exact extremes of data belong to individuals."""

from math import ceil, floor, log10

DIGITS = 12
"""The decimals to which a bound is rounded, so that 0.1 + 0.2 is 0.3."""


def round_bounds(low: float, high: float) -> tuple[float, float]:
    """Widen a range to round bounds, at most doubling it, so that they do not reveal the exact extremes.

    The bounds are multiples of the largest possible step of 1, 2 or 5 times a power of ten.

    >>> round_bounds(17, 90), round_bounds(12285, 1484705), round_bounds(36.2, 41.9), round_bounds(-4, 31)
    ((0, 100), (0, 2000000), (35, 45), (-20, 40))
    """
    span = high - low or abs(high) or 1.0
    power = 10.0 ** floor(log10(span))
    for step in (each * power for each in (10, 5, 2, 1, 0.5)):
        first = floor(low / step + 1e-9) * step
        last = ceil(high / step - 1e-9) * step
        if last - first <= 2 * span:
            break
    return shortest(first), shortest(last)


def years(first: int, last: int) -> tuple[int, int]:
    """Widen an inclusive range of years to round bounds.

    >>> years(1931, 2004), years(2024, 2024), years(2011, 2019)
    ((1930, 2009), (2024, 2024), (2010, 2019))
    """
    span = last - first
    step = 10 if span > 20 else 5 if span > 5 else 1
    return first // step * step, (last // step + 1) * step - 1


def shortest(bound: float) -> float:
    """Round a bound, and return it as an int if it is integral."""
    bound = round(bound, DIGITS)
    return int(bound) if bound == int(bound) else bound
