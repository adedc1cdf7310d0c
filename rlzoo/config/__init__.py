"""Composes a run's settings from conf/, and checks them.

Start reading at `composition.py`. `assembly/` builds the objects that the settings describe.
"""
