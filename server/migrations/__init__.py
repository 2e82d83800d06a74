"""Brings the run folders of earlier versions into today's form, and names the faults with which stored runs began.

`fedgen.migrations` does the same for settings. tests/project/test_layers.py lists the modules that may import either.
The formats of single files are below this package, in `fedgen.server.store.old_formats`.
"""
