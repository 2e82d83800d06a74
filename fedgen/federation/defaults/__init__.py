"""The settings that follow from the data, the model or other settings, such as those that are "auto".

`fedgen/derived_defaults.py` lists them in the order in which they apply.
"""
