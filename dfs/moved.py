"""Keep the import paths of earlier releases working after their modules have moved.

The wheel has a file at each former path (deploy/wheel_hook.py). In a checkout, `MovedModules` finds these paths.
"""

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "dfs.chaos.guard": "dfs.admin.chaos.guard",
    "dfs.chaos.journal": "dfs.admin.chaos.journal",
    "dfs.checksum": "dfs.rules.checksum",
    "dfs.client.admin": "dfs.client.api.admin",
    "dfs.client.calls.erasure": "dfs.client.api.erasure",
    "dfs.client.chunk_reads": "dfs.client.read.chunks",
    "dfs.client.inspection": "dfs.client.api.inspection",
    "dfs.client.keys": "dfs.client.api.keys",
    "dfs.client.open_file": "dfs.client.read.open_file",
    "dfs.client.quotas": "dfs.client.api.quotas",
    "dfs.client.servers": "dfs.client.api.servers",
    "dfs.client.snapshots": "dfs.client.api.snapshots",
    "dfs.client.versioning.api": "dfs.client.api.versioning",
    "dfs.erasure": "dfs.rules.erasure",
    "dfs.inheritance": "dfs.rules.inheritance",
    "dfs.level": "dfs.rules.feature_level",
    "dfs.site_settings.document": "dfs.admin.site_settings.document",
}
EMPTY_PACKAGES = ("dfs.chaos", "dfs.site_settings")  # the former parents of moved modules


class MovedModules:
    """The finder and loader of `MOVED`. Both paths give the same module object, and so the same classes."""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        if name in EMPTY_PACKAGES:
            return ModuleSpec(name, None, is_package=True)
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]  # importlib.abc is slow

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python create a placeholder, which `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])
