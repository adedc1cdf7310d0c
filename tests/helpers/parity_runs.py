"""Overrides of runs whose responses have four tokens and are correct by chance."""

from tests.helpers import warm

PARITY = (
    *(setting for setting in warm.TOY if not setting.startswith("reward=")),
    f"reward={__name__}.by_parity",
)


def by_parity(completion_ids, **_):
    return [float(sum(ids) % 2) for ids in completion_ids]
