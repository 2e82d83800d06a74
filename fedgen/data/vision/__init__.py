"""Reads images: from files, from folders of classes and from the Hugging Face Hub.

Read `image_files.py` first. The data set "images" is `fedgen.data.own_images`.
"""
