"""Measures the inference engine's generation time, without waits for tools or requests."""

import time


class EngineClock:
    """A stopwatch that the generating thread starts and stops, and that any thread may read."""

    def __init__(self) -> None:
        # Holds the seconds counted so far, and the time of the last start (None while stopped).
        self._state: tuple[float, float | None] = (0.0, None)

    @property
    def seconds(self) -> float:
        seconds, since = self._state
        return seconds if since is None else seconds + time.perf_counter() - since

    def set_running(self, is_running: bool) -> None:
        self._state = (self.seconds, time.perf_counter() if is_running else None)
