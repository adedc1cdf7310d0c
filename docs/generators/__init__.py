"""A module for each page of docs/reference; docs/generate.py writes them.

A page follows from the repository alone, so it is the same on every machine.
"""
