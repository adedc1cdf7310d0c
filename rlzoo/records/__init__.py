"""Records what a result depends on, and compares two records, as for a resume.

Begin with `record.py`. Nothing here needs Hydra, so a plain Trainer uses it too.
"""
