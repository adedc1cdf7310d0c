"""Implements most `rlzoo` commands, and the run options `plan=true` and `trial=true`.

Each command here is a module or a folder. Begin with the list of commands in `rlzoo/__main__.py`,
which also names those that are defined elsewhere. `rlzoo/run.py` is the command that trains.
"""
