"""When this process last advanced its job. :mod:`gossipsim.world.timeout` tells slow jobs from stuck ones by it."""

import time

_advanced_at = 0.0


def note_progress() -> None:
    """Notes a piece of real work, such as a gradient or a batch of an evaluation. Never call it while only waiting."""
    global _advanced_at  # noqa: PLW0603  one value for all threads
    _advanced_at = time.monotonic()


def get_progress_time() -> float:
    """The `time.monotonic()` of the last :func:`note_progress`."""
    return _advanced_at
