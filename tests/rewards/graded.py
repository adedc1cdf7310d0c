"""Custom rewards for `reward._target_`."""


def graded(prompts, texts, truncated):
    """0.2 and 0.6 in turn: neither is the full reward."""
    return [0.6 if i % 2 else 0.2 for i in range(len(texts))]


def custom(prompts, texts, truncated, late=False):
    """0.5 for every response; with `late`, an exception for more than the check has."""
    if late and len(texts) > 12:
        raise KeyError("no such column")
    return [0.5] * len(texts)
