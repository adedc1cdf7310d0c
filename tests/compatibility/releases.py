"""What the released versions document."""

from pathlib import Path

import yaml

TESTS = Path(__file__).parents[1]
LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
COMMITS = (
    "aa0b002 029a03f d7a761c8 6e5b424b f6038186 93b21e86 77276bc7 2b4baf28 4e2dcc30 15cd2a8a"
    " 212bbc8d 765230fd"
)
RELEASED = {  # by commit
    commit: yaml.load((TESTS / f"fixtures/public_{commit}.yaml").read_text(), LOADER)
    for commit in COMMITS.split()
}
