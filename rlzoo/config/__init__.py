"""Composes a run's settings from conf/, and checks, records and compares them.

Start reading at `composition.py`. `assembly/` builds the objects that the settings describe.
"""
