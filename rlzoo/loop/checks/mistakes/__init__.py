"""Watches a user's algorithm class during normal training, and stops the run at a mistake in it.

These checks make no extra calls of the class's hooks. Each reports a mistake on all ranks.

`rlzoo.testing.check_algorithm` lists these mistakes, and finds further ones.
"""
