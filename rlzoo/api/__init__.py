"""The Python interface: `rlzoo.train`, `rlzoo.load` and `rlzoo.compare`.

Begin with `train.py`. `trained_run.py` defines the object that `rlzoo.train` returns.
"""
