"""Groups and orders runs, rows and settings by a key."""

from collections.abc import Callable, Hashable, Iterable


def group_by[Item, Key: Hashable](items: Iterable[Item], key: Callable[[Item], Key]) -> dict[Key, list[Item]]:
    """Return {key: its items}, both in the order of their first appearance."""
    groups: dict[Key, list[Item]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups


def group_equal[Item](items: Iterable[Item], are_equal: Callable[[Item, Item], bool]) -> list[list[Item]]:
    """Group items that have no key. Each joins the first group whose first item it equals."""
    groups: list[list[Item]] = []
    for item in items:
        for group in groups:
            if are_equal(group[0], item):
                group.append(item)
                break
        else:
            groups.append([item])
    return groups


def ranks_by_appearance[Key: Hashable](keys: Iterable[Key]) -> dict[Key, int]:
    return {key: rank for rank, key in enumerate(dict.fromkeys(keys))}
