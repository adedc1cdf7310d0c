"""What a trainer waits at before each rollout step, so that two trainers can be timed in turn.

Both workers of `rlzoo_bench.runs.loop` import it, TRL's from an environment that has torch and
no more of rlzoo than this folder.
"""

import json
import os
import sys
import time
import zlib
from collections import Counter
from collections.abc import Mapping
from typing import Any


class Gate:
    """Between two rollout steps: says what the last one took, and waits to be told to go on.

    What libraries print goes to stderr; the bench reads JSON lines from stdout.
    """

    def __init__(self) -> None:
        self.out = os.fdopen(os.dup(1), "w", buffering=1)
        os.dup2(2, 1)
        self.began: float | None = None
        self.processor_began = 0.0
        self.before: Counter[str] = Counter()

    def wait(self, totals: Mapping[str, float], facts: Mapping[str, Any] | None = None) -> None:
        """The end of a step and the start of the next.

        Args:
            totals: counts and seconds since the start; their differences are sent.
            facts: sent as they are, with the first.
        """
        now = time.perf_counter()
        if self.began is None:
            message: dict[str, Any] = {"ready": dict(facts or {})}
        else:
            took = {name: value - self.before[name] for name, value in totals.items()}
            processor = time.process_time() - self.processor_began
            message = {"seconds": now - self.began, "processor_seconds": processor, **took}
        self.out.write(json.dumps(message) + "\n")
        if not sys.stdin.readline():
            os._exit(0)  # the bench has what it wants
        self.before = Counter(totals)
        self.began = time.perf_counter()
        self.processor_began = time.process_time()


def checksums(texts: list[str]) -> list[float]:
    """The reward of both: a number between 0 and 1 from the bytes of a text. It costs nothing, so
    that the loops are compared and not a verifier, and every group of different texts trains."""
    return [zlib.crc32(text.encode()) / 2**32 for text in texts]
