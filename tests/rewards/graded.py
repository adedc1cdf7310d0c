"""Custom rewards for `reward._target_`."""


def custom(prompts, texts, truncated, late=False, *, token_ids=()):
    """0.5 for every response; with `late`, an exception for all but the made-up responses."""
    if late and any(ids.any() for ids in token_ids):
        raise KeyError("no such column")
    return [0.5] * len(texts)
