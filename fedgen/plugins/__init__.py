"""Features that an ordinary run never imports: tabular data, cross-silo sites and Flower apps.

The rest of fedgen reaches them through `fedgen.registry`. Read the docstring of each package first.
"""
