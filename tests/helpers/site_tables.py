"""A small table for a site."""

import random
from pathlib import Path


def write_table(path: Path, count: int, departments: list[str], separator: str = ",") -> None:
    """Patients whose outcome follows from age and pressure.  separator: ";" comes with decimal commas."""
    draw = random.Random(path.stem)
    lines = [["age", "pressure", "smoker", "department", "outcome"]]
    for _ in range(count):
        age, pressure = draw.randint(20, 95), round(draw.gauss(135, 18), 1)
        score = (age - 60) / 15 + (pressure - 135) / 18
        outcome = "home" if score < 0.5 else "ward" if score < 2 else "icu"
        number = str(pressure) if separator == "," else str(pressure).replace(".", ",")
        lines.append([str(age), number, draw.choice(["yes", "no"]), draw.choice(departments), outcome])
    path.write_text("".join(f"{separator.join(line)}\n" for line in lines))
