"""Custom rewards for `reward._target_`."""


def custom(prompts, texts, truncated, late=False):
    """0.5 for every response; with `late`, an exception for more than the check has."""
    if late and len(texts) > 12:
        raise KeyError("no such column")
    return [0.5] * len(texts)
