"""The seconds in which the inference engine works, as opposed to waiting for tools or requests."""

import time


class EngineClock:
    """A stopwatch. The thread that generates sets it, and any thread may read it."""

    def __init__(self) -> None:
        self._state: tuple[float, float | None] = (0.0, None)  # seconds, and since when it runs

    @property
    def seconds(self) -> float:
        seconds, since = self._state
        return seconds if since is None else seconds + time.perf_counter() - since

    def set_running(self, is_running: bool) -> None:
        self._state = (self.seconds, time.perf_counter() if is_running else None)
