"""Studies: many runs of one experiment that differ in some settings, in one folder.

`sweep.py` takes these steps: `planning/` validates [sweep] and expands it into runs, `reuse/` finds those that are
stored and still valid, and `runner.py` executes the others on the processes of `execution/`. `finish.py` writes the
result, and `study.py` reads it. `stress_test/` plans the cases of a stress test, and runs them as a study.

May import the packages store, pools, screen, run, compare and report, and the modules beside these packages.
"""
