"""The Python client. Import its public names from `kvorum`; the module paths of releases up to 0.3 are aliases."""

import sys
from importlib import import_module
from types import ModuleType
from typing import Any, Final

_ALIASES: Final = {
    f"{__name__}.{old}": f"{__name__}.{new}"
    for old, new in {
        "asking": "interfaces",
        "blocking_holding": "blocking.locks",
        "blocking_leases": "blocking.leases",
        "blocking_recipes": "blocking.recipes",
        "blocking_watching": "blocking.watch",
        "faults": "exceptions",
        "holding": "recipes.locks",
        "live": "recipes.live",
        "meeting": "recipes.barriers",
        "mirroring": "recipes.mirror",
        "queues": "recipes.queues",
        "services": "recipes.naming",
        "transactions": "recipes.stm",
        "users": "calls.auth",
        "watching": "watch",
    }.items()
}


class _AliasImporter:
    """Imports an old module path as the same object as its successor, so that classes stay identical."""

    def find_spec(self, name: str, path: object, target: object = None) -> Any:
        if name not in _ALIASES:
            return None
        from importlib.machinery import ModuleSpec

        loader: Any = self  # importlib.abc.Loader is slow to import
        return ModuleSpec(name, loader)

    def create_module(self, spec: object) -> None:
        """The default module will do: `exec_module` replaces it."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(_ALIASES[module.__name__])


sys.meta_path.append(_AliasImporter())


def __getattr__(name: str) -> Any:
    if f"{__name__}.{name}" not in _ALIASES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module(f"{__name__}.{name}")
