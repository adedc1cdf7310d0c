"""`explain_algorithm` measures the gradient that an algorithm puts on a token's log-prob.

`examples.py` runs the hooks on a synthetic rollout step, and `measurements.py` defines these steps.
`explain.py` compares two classes, and `table.py` and `figure.py` show the result.
"""
