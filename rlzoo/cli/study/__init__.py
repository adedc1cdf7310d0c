"""`rlzoo study`: trains several variants of a run, each with several seeds, and compares them.

Begin with the help in `arguments.py`, then `command.py`. `variants.py` reads a study's definition.
"""
