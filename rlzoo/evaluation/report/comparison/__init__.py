"""Compares runs and evaluations, for all commands and for `rlzoo.compare`.

`folders` and `study_files` read results, `table` computes all numbers, and `formats` and `figure`
present them. docs/report.md has the definitions.

Begin with `table.py`.
"""
