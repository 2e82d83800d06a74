"""The century of a two-digit year follows from the day on which a table is read."""

import pytest

from fedgen.files.reading_day import reading_on
from fedgen.tables.dates import dates_of


@pytest.mark.parametrize("name", ["born", "patient_dob", "DateOfBirth", "Geburtsdatum"])
@pytest.mark.parametrize("cell", ["13.03.27", "13-Mar-27", "03/13/27"])
@pytest.mark.parametrize(("today", "year"), [("2027-01-01", 1927), ("2027-03-12", 1927), ("2027-03-13", 2027)])
def test_a_birth_is_never_after_today(name, cell, today, year):
    with reading_on(today):
        values = dates_of([cell, cell.replace("27", "50")], name).values
    assert int(2000 + values[cell]) == year


def test_another_date_may_be_later_in_this_year():
    with reading_on("2027-01-01"):
        values = dates_of(["13.03.27", "13.03.28"], "visit").values
    assert [int(2000 + value) for value in values.values()] == [2027, 1928]
