"""Load tests with locust: `from kvorum.locust import User`. See docs/load-testing.md.

`User` is imported on first use, because importing locust patches the whole process for gevent. The modules `catalog`,
`checks` and `timing` do not need locust.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from kvorum.locust.user import User

__all__ = ["User"]


def __getattr__(name: str) -> Any:
    if name != "User":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        from kvorum.locust.user import User
    except ModuleNotFoundError as error:
        if error.name not in ("locust", "gevent"):
            raise
        from kvorum.locust.catalog import MISSING_EXTRA

        raise ModuleNotFoundError(MISSING_EXTRA, name=error.name) from None
    return User
