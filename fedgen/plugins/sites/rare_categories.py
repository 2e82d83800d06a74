"""Keeps the rare categories of the server's samples out of exports. A run with sites merges none of them."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from fedgen.basics.amounts import quote_names
from fedgen.errors import SettingError
from fedgen.files.categories import MIN_CATEGORY_ROWS
from fedgen.files.keys import get
from fedgen.plugins.sites.client.offer import Offer

RARE_COLUMNS = "rare_columns"
"""In an offer's preparation: the columns with rare categories, which a site cannot count itself."""

CountRows = Callable[[], Counter[tuple[str, str]] | None]
"""Returns {(column, category): its rows}; None if a schema declares the categories."""


def with_rare_columns(offer: Offer, rare: Iterable[str] | None) -> Offer:
    return offer if rare is None else replace(offer, preparation={**offer.preparation, RARE_COLUMNS: [*rare]})


def find_rare_columns(offer: Offer, count_rows: CountRows) -> list[str] | None:
    """Return the feature columns with a rare category that no schema declares; None if the offer declares all."""
    named = _undeclared_categories(offer)
    if not named:
        return None
    if (rows := count_rows()) is None:  # the offer of an encoded table does not show its schema
        return []
    return [column for column, names in named.items() if any(rows[column, name] < MIN_CATEGORY_ROWS for name in names)]


def check_no_rare_categories(offer: Offer, count_rows: CountRows) -> None:
    """Raise SettingError if an export would name rare categories. They are counted now if the offer lacks them."""
    rare, reason = offer.preparation.get(RARE_COLUMNS), f"fewer than {MIN_CATEGORY_ROWS} of the server's rows have"
    if rare is None:
        try:
            rare, reason = find_rare_columns(offer, count_rows), f"fewer than {MIN_CATEGORY_ROWS} rows here have"
        except SettingError, OSError:
            rare, reason = [*_undeclared_categories(offer)], "may be rare, as their table cannot be read,"
    if rare:
        raise SettingError(
            f"the export would name categories of {quote_names(rare)} that {reason} and that can identify "
            "individuals; declare the categories in a schema and train again, or accept the rare ones with "
            "--with-rare-categories (in Python, with_rare_categories=True)"
        )


def _undeclared_categories(offer: Offer) -> Mapping[str, list[str]]:
    """Return {feature column: the categories that cells have given}."""
    reader = get(offer.preparation, "intake.inner") or offer.preparation["intake"]
    declared = {column["name"] for column in offer.columns.get("columns", ()) if column.get("declared")}
    no_values = {"", "other", *reader.get("empty", ())}
    return {
        column["name"]: [name for name in column["categories"] if name.lower() not in no_values]
        for column in (reader["columns"] if reader["kind"] == "table" else ())
        if column.get("kind") == "category" and column["name"] not in declared
    }
