"""`explain_algorithm` measures how strongly the update of an algorithm pushes a token.

`examples.py` runs the hooks on a made-up rollout step, and `measurements.py` lists these steps.
`explain.py` compares two classes, and `table.py` and `figure.py` show the result.
"""
