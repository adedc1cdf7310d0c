"""Small helpers that are independent of training: seeds, ranks, retries and setting types.

Start reading at `values.py` for the types in signatures, or at `ranks.py` for communication between
processes.
"""
