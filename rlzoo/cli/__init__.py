"""The commands of `rlzoo`, each in a module or folder, and the modes `plan=true` and `trial=true`.

Begin with the list of commands in `rlzoo/__main__.py`. `rlzoo/run.py` is the command that trains.
"""
