"""The polling function of all Python tests. Each has a copy of this file or a link to it on its module path."""

import time
from collections.abc import Callable


def wait_until(what: str, condition: Callable[[], object], timeout_seconds: float = 60) -> None:
    """Polls until `condition` holds. Fails after the timeout, with a message that names `what`."""
    start = time.monotonic()
    while not condition():
        waited = time.monotonic() - start
        assert waited < timeout_seconds, f"timed out after {timeout_seconds} s waiting until {what}"
        # Short waits keep their precision, and long ones leave the processor to what they wait for.
        time.sleep(min(max(waited / 8, 0.005), 0.2))
