"""Reports a server's warnings through the `warnings` module."""

import inspect
import warnings
from collections.abc import Iterable


class ServerWarning(UserWarning):
    """A call succeeded, but may not do what was intended."""


def warn(texts: Iterable[str]) -> None:
    """Issues warnings at the first caller outside this package."""
    for text in texts:
        frame, level = inspect.currentframe(), 1
        while frame and frame.f_globals.get("__name__", "").startswith("mete."):
            frame, level = frame.f_back, level + 1
        warnings.warn(text, ServerWarning, stacklevel=level)
