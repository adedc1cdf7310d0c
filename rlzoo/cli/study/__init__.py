"""`rlzoo study`: variants of a run over several seeds.

Begin with the help in `arguments.py`, then `command.py`. `variants.py` reads a study's definition.
"""
