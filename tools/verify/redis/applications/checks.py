"""Checks for the applications in Python. They are also active with `python -O`."""

import os
import time
from collections.abc import Callable

URL = os.environ["REDIS_URL"]
SECONDS = 60


def expect(what: str, got: object, wanted: object) -> None:
    if got != wanted:
        raise SystemExit(f"{what}: expected {wanted!r}, got {got!r}")


def eventually(what: str, look: Callable[[], object], wanted: object) -> None:
    deadline = time.monotonic() + SECONDS
    while (got := look()) != wanted and time.monotonic() < deadline:
        time.sleep(0.05)
    expect(what, got, wanted)
