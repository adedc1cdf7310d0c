"""Rewards that use a language model as a judge.

Begin with `judge.py`, which the other judges build on.
"""
