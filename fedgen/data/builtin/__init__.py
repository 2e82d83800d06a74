"""The published data sets that an experiment can name, and their download.

Read `mnist.py` first. The default data set, which needs no download, is `fedgen.data.digits`.
"""
