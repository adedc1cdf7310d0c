"""Counter-based random numbers: each seed depends on its purpose, not on earlier random draws.

The sampling noise of a response depends only on the run's seed, the stream (such as train or val),
the rollout step, the generation round, the prompt id and the response's index. A run therefore
generates the same responses on any number of ranks and after a resume, unless the engine's rounding
errors change a token, or timing decides which weights sample it (`max_staleness`).
"""

import hashlib
import os

import numpy as np

STREAMS = ("pilot", "train", "val", "added", "given")


def derive_seed(*parts: int | str) -> int:
    """Hashes `parts` to a non-negative 63-bit seed, which is the same on every machine."""
    text = "\x1f".join(map(str, parts))
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "big") >> 1


def response_seed(
    run_seed: int, stream: str, rollout_step: int, round_: int, prompt_id: str, index: int
) -> int:
    """Returns the seed for sampling one response.

    Args:
        run_seed: the run's `seed` setting.
        stream: one of STREAMS, so that pilots, training and validation never share noise.
        rollout_step: the step's index, counted from the start of the run. Pilot responses use the
            step that follows them.
        round_: the index of the generation round within the rollout step.
        prompt_id, index: the prompt, and the index of the response in its group.
    """
    if stream not in STREAMS:
        raise ValueError(f"stream must be one of {STREAMS}, got {stream!r}")
    return derive_seed(run_seed, stream, rollout_step, round_, prompt_id, index)


def uniforms(seed: int, count: int, start: int = 0) -> np.ndarray:
    """Returns the random numbers for sampling a response's tokens, from token `start` on.

    The result is [count] float64, uniform in [0, 1).
    """
    # Philox produces four numbers for each value of its counter.
    counter, skipped = divmod(start, 4)
    generator = np.random.Generator(np.random.Philox(key=seed, counter=counter))
    return generator.random(skipped + count)[skipped:]


def shuffled(count: int, *key: int | str) -> np.ndarray:
    """Returns a permutation of `range(count)` that depends only on `key`."""
    return np.random.Generator(np.random.Philox(key=derive_seed(*key))).permutation(count)


def default_seed() -> int:
    """Returns the default seed: the one given to Lightning's `seed_everything`, or else 0."""
    return int(os.environ.get("PL_GLOBAL_SEED", 0))
