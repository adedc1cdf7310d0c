"""`rlzoo curate`: stages that make a training set from raw questions.

To read this package, begin with `pipeline.py`, then `stage.py`.
"""
