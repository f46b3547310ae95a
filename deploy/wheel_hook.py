"""The Hatch build hook that adds a file to the wheel for each former path of a moved module (dfs/moved.py).

Type checkers and freezers such as PyInstaller look for files, and do not ask the import system.
"""

import runpy
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

FORWARDER = '''"""Deprecated: the former path of `{new}`."""

import sys

from {new} import *

sys.modules[__name__] = sys.modules["{new}"]
'''


class ForwardersHook(BuildHookInterface):
    """An editable install gets no such files. It relies on the finder in dfs/moved.py."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._directory = tempfile.TemporaryDirectory()
        if version == "editable":
            return
        moved = runpy.run_path(str(Path(self.root, "dfs/moved.py")))
        texts = {old: FORWARDER.format(new=new) for old, new in moved["MOVED"].items()}
        texts |= {f"{package}.__init__": "" for package in moved["EMPTY_PACKAGES"]}
        for module, text in texts.items():
            path = Path(self._directory.name, module)
            path.write_text(text, encoding="utf-8")
            build_data["force_include"][str(path)] = module.replace(".", "/") + ".py"

    def finalize(self, _version: str, _build_data: dict[str, Any], _artifact_path: str) -> None:
        self._directory.cleanup()
