"""A plain table, of which tests save variants."""

import csv
import io
from typing import Any

HEADER = ["ward", "weight", "income", "admitted", "smoker", "sick"]

ROWS = [
    [
        ("Kardiologie", "Zürich Nord", "Tagesklinik")[each % 3],
        f"{50 + each * 7 % 45 + each % 10 / 10:.1f}",
        str(18_250 + each * 4_379 % 90_000),
        f"20{20 + each % 5}-{1 + each % 12:02}-{1 + each * 5 % 28:02}",
        ("no", "yes", "yes", "no", "no")[each % 5],
        "ny"[each * 3 % 7 > 2],
    ]
    for each in range(40)
]


def table(separator: str = ",", rows: list[list[str]] = ROWS, header: list[str] = HEADER, **form: Any) -> str:
    text = io.StringIO()
    csv.writer(text, delimiter=separator, lineterminator="\n", **form).writerows([header, *rows])
    return text.getvalue()


NORMAL = table()
