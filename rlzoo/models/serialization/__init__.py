"""Reads checkpoints without running any code that they contain.

`loading` is the reader. `saving` checks that a new checkpoint can be read in this way.
"""
