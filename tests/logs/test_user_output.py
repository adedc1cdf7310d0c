"""Output for the user never waits for a lock that cannot be released."""

import multiprocessing
from threading import Event, Thread
from types import SimpleNamespace

from rlzoo.logs.user_output import UserStream

SECONDS = 20


def standard_output(write=len, **attributes):
    stream = SimpleNamespace(fileno=lambda: 1, write=write, flush=lambda: None, **attributes)
    return UserStream(stream)


def test_child_that_is_forked_during_a_write_can_write():
    is_writing = Event()
    has_forked = Event()

    def write_slowly(text):
        is_writing.set()
        has_forked.wait()

    Thread(target=standard_output(write_slowly).write, args=["a bar"]).start()
    is_writing.wait()
    child = multiprocessing.get_context("fork").Process(target=standard_output().write, args=["x"])
    child.start()
    has_forked.set()
    child.join(SECONDS)
    child.kill()
    assert child.exitcode == 0


def test_line_above_the_bars_lets_their_thread_write():
    bars = Thread(target=standard_output().write, args=["a bar"], daemon=True)

    def wait_for_bars(text):
        """Rich's replacement of the stream waits for the lock that its thread holds to draw."""
        bars.start()
        bars.join(SECONDS)
        assert not bars.is_alive()

    standard_output(wait_for_bars, rich_proxied_file=object()).write("a warning")
