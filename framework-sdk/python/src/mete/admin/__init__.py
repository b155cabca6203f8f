"""A client of the admin API. Start with `Admin`."""

import importlib
from typing import TYPE_CHECKING

__all__ = ["Admin", "Change", "ServerWarning", "Subscription"]

if TYPE_CHECKING:
    from mete.admin._client import Admin
    from mete.admin._resume import Subscription
    from mete.admin._streams import Change
    from mete.admin._warnings import ServerWarning
else:
    # Imported on first use, because the connection module needs the stubs in this package.
    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        module = "._warnings" if name == "ServerWarning" else "._client"
        return getattr(importlib.import_module(module, __name__), name)

    def __dir__() -> list[str]:
        return __all__
