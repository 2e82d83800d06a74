"""Studies: many runs of one experiment that differ in some settings, in one folder.

`sweep.py` takes these steps: `table.py` validates [sweep], and `command_plan.py` expands it into runs (`plan.py`),
finds those that are stored (`matching.py`) and decides which can get more rounds (`extension.py`). `unchanged.py`
compares their code and data, and `runner.py` executes the others on a `RunPool`. `finish.py` writes the result, and
`study.py` reads it. A stress test (`stress.py`) plans its cases, runs them as a study, and scores them.

May import the packages store, pools, screen, run, compare and report, and the modules beside these packages.
"""
