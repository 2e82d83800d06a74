"""The settings that follow from the data, the model or other settings, such as those that are "auto".

Read `resolve_auto.py` first. Fixed defaults are in `fedgen.settings.sections`.
"""
