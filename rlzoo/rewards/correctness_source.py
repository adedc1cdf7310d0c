"""Chooses which reward functions decide correctness when `reward.verdict` is not set.

Imports nothing heavy, because the command line uses this module before it imports torch.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from rlzoo.rewards.declaration import declared, gives_verdicts, guess_about, is_verifier


def deciding_parts(rewards: Mapping[str, Any], named: Collection[str] = ()) -> list[str]:
    """Returns the names of the reward functions ("parts") that decide correctness.

    The names are ordered by priority.

    For each response, the first of these parts that scores it decides.

    Verifiers come first, then the parts that set `gives_verdicts`. If no part sets it, the parts
    that seem to read a data column follow instead. If there are none of these, the result is
    `named`, or else all parts that may give verdicts.

    Args:
        rewards: maps each part's name to its function, class or callable object, or to None if that
            is unknown.
        named: the parts that were already set to decide in one of the rewards being summed, such as
            a built-in reward in conf/reward.
    """
    candidates = {name: x for name, x in rewards.items() if gives_verdicts(x) is not False}
    verifiers = [name for name, x in candidates.items() if is_verifier(x)]
    others = {name: x for name, x in candidates.items() if name not in verifiers}
    if declaring := [name for name, x in others.items() if gives_verdicts(x)]:
        return verifiers + declaring
    guesses = {name: guess_about(x) for name, x in others.items()}
    readers = [name for name, guess in guesses.items() if guess.columns]
    readers.sort(key=lambda name: guesses[name].precedence, reverse=True)
    deciding = verifiers + readers
    loose = {name for name in readers if guesses[name].is_loose}
    if len(loose) < len(deciding):
        deciding[1:] = [name for name in deciding[1:] if name not in loose]
    return deciding or list(named) or list(candidates or rewards)


def is_guess(rewards: Mapping[str, Any], deciding: Sequence[str]) -> bool:
    """Returns whether rlzoo had to guess which reward function decides correctness.

    It is a guess if the choice rests on the functions' names, code or order. It is no guess if the
    first part sets `gives_verdicts`, is the only verifier, or is the only part that reads a data
    column and names that column as a parameter.
    """
    verifiers = [name for name in deciding if is_verifier(rewards[name])]
    # Collect the reward functions that could have been chosen to decide correctness. An answer
    # checker such as `math` is left out unless it was chosen, because the configs in conf/reward
    # may include it just for logging.
    rivals = {
        name: x
        for name, x in rewards.items()
        if gives_verdicts(x) is not False and (name in deciding or not is_verifier(x))
    }
    if len(rivals) < 2 or [*deciding] != deciding_parts(rivals):
        return False
    if verifiers:
        return len(verifiers) > 1
    if gives_verdicts(rewards[deciding[0]]):
        return False
    guesses = {name: guess_about(x) for name, x in rivals.items()}
    readers = [name for name, guess in guesses.items() if guess.names_columns or guess.columns]
    return len(readers) != 1 or readers != [*deciding] or not guesses[deciding[0]].names_columns


def uses_references(rewards: Collection[Any]) -> bool | None:
    """Returns whether reward functions train on reference answers, tests or other columns.

    The result is None if their code doesn't show it, as for a judge.
    """
    if any(declared(reward, "votes") for reward in rewards):
        return False
    return any(is_verifier(x) or guess_about(x).columns for x in rewards) or None
