"""Comparisons of runs: their differences, tables and figures. They read run folders, and do not import torch.

`fedgen compare` takes these steps, which are also the order in which to read:

1. `reading.py` turns folders into runs (`runs.py`), and `placeholders.py` adds those that have not begun.
2. `differences.py` finds the settings that distinguish them, and `labels.py` names these.
3. `selection/` selects hyperparameters, if that is requested.
4. `table.py` averages the seeds of each row. `table_notes.py`, `caveats.py` and `run_warnings.py` qualify the numbers.
5. `page.py` writes the table (`table_formats.py`, `paper_table.py`) and the plots (`plots/`).

`stress_test/` scores and presents a stress test.

May import the packages store, drawing and report, and the modules beside these packages.
"""
