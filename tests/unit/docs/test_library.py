"""docs/reference/library.md matches the docstrings. `make docs` regenerates it."""

import annotationlib
import ast
import importlib
import inspect
import pkgutil
import re
import textwrap
from pathlib import Path
from types import ModuleType

from dfs.client import (
    ClusterAccess,
    DefaultRetention,
    DeletedVersion,
    DfsClient,
    FileChecksum,
    LockReport,
    ReadRules,
    Stamp,
    VersioningSettings,
    VersioningStatus,
    VersionLock,
    VersionsReport,
    WatchEvent,
    filesystem,
)
from dfs.client.api.admin import ClusterAdmin, HandOver, MasterAnswer
from dfs.client.api.erasure import Erasure
from dfs.client.api.inspection import Inspection, NodeAnswer
from dfs.client.api.keys import Keys
from dfs.client.api.quotas import Quotas
from dfs.client.api.servers import ServerAdmin
from dfs.client.api.snapshots import Change, Snapshots
from dfs.client.api.versioning import Versioning
from dfs.client.appender import Appender
from dfs.client.calls.attributes import AttributeCalls
from dfs.client.calls.locks import LockCalls
from dfs.client.calls.versions import Version
from dfs.client.namespace import NamespaceCalls
from dfs.client.objects import FileRange, KeyPage, KeyVersion, ObjectTree, VersionPage
from dfs.client.packs import PackEvents, PackItem
from dfs.client.read.chunks import ReadCounts
from dfs.client.read.open_file import DfsFile
from dfs.client.repacking import RepackReport
from dfs.client.transactions import Transaction
from dfs.client.unpacking import UnpackEvents, UnpackItem
from dfs.client.versioning.report import RestoreStep
from dfs.client.writer import DfsWriter
from dfs.errors import ERRORS, DfsError
from dfs.mirror import Promotion, PullEvents, PullResult, Retention, promote, pull
from dfs.net.messages import ChangedRange, ErasurePolicy, ErasureUsage, KeyRecord, MirrorStatus, ScheduleStatus
from dfs.net.messages.snapshot_space import SnapshotSpace, SnapshotUsage
from dfs.net.parts import FileStatus, MasterStatus, NewAttributes, QuotaStatus, SnapshotStatus, TrashEntry

DOCUMENT = Path(__file__).parents[3] / "docs" / "reference" / "library.md"
BEGIN, END = "<!-- reference: generated -->\n", "<!-- end of reference -->"
CLASSES = {
    "Connect": (ClusterAccess, ReadRules),
    "Files and directories": (DfsClient, NamespaceCalls, LockCalls, AttributeCalls, NewAttributes),
    "Objects returned by the client": (DfsFile, DfsWriter, Transaction, Appender, Snapshots, Quotas, ObjectTree),
    "Argument and result types": (
        *(FileStatus, FileChecksum, TrashEntry, SnapshotStatus, Change, QuotaStatus, ReadCounts, RepackReport),
        *(ChangedRange, ScheduleStatus, Version, SnapshotSpace, SnapshotUsage, KeyPage, FileRange),
        *(PackItem, PackEvents, UnpackItem, UnpackEvents, WatchEvent),
    ),
    "File versions": (
        *(Versioning, VersionsReport, RestoreStep, LockReport, VersioningStatus, VersioningSettings, DefaultRetention),
        *(Stamp, VersionLock, VersionPage, KeyVersion, DeletedVersion),
    ),
    "Mirrors": (pull, promote, Retention, PullEvents, PullResult, Promotion, MirrorStatus),
    "For administrators": (
        *(ClusterAdmin, ServerAdmin, Inspection, Keys, Erasure),
        *(MasterStatus, MasterAnswer, HandOver, NodeAnswer, KeyRecord, ErasurePolicy, ErasureUsage),
    ),
}


def text_of(thing: object) -> str:
    """Return a docstring as Markdown: its paragraphs, each on one line."""
    return "\n\n".join(" ".join(part.split()) for part in inspect.cleandoc(thing.__doc__ or "").split("\n\n"))


def without_obvious_type(parameter: inspect.Parameter) -> inspect.Parameter:
    """Drop an annotation that the default value implies, as in `parents=False`."""
    is_obvious = parameter.annotation == type(parameter.default).__name__
    return parameter.replace(annotation=parameter.empty) if is_obvious else parameter


def signature(name: str, call: object) -> str:
    assert callable(call)
    found = inspect.signature(call, annotation_format=annotationlib.Format.STRING)
    own = [without_obvious_type(item) for item in found.parameters.values() if item.name != "self"]
    shown = re.sub(r"(: |-> )'([^']*)'", r"\1\2", f"{name}{found.replace(parameters=own)}").replace(
        "m.", ""
    )  # the messages' module
    return shown.replace("builtins.", "").removesuffix(" -> None")


def members(cls: type) -> list[str]:
    """Return the entries for the public methods and properties, in source order."""
    lines = []
    for name, member in vars(cls).items():
        call = getattr(member, "__func__", member)  # of a class method
        if name.startswith("_") or not (about := text_of(call)):
            continue
        if isinstance(member, property):
            lines.append(f"- **`{name}`**: " + about.replace("\n\n", " "))
        elif inspect.isfunction(call):
            lines.append(f"- **`{signature(name, getattr(cls, name))}`**\n  " + about.replace("\n\n", "\n\n  "))
    return lines


def fields(cls: type) -> str:
    """Return the fields of a data class as source code, with the inherited ones, or "" for any other class."""
    sources = [own_fields(base) for base in reversed(cls.__mro__) if base.__module__.startswith("dfs.")]
    return "```python\n" + "\n".join(filter(None, sources)) + "\n```" if any(sources) else ""


def own_fields(cls: type) -> str:
    source = textwrap.dedent(inspect.getsource(cls))
    (node,) = ast.parse(source).body
    assert isinstance(node, ast.ClassDef)
    found = [item for item in node.body if isinstance(item, ast.AnnAssign)]
    if not found:
        return ""
    lines = source.splitlines()[found[0].lineno - 1 : found[-1].end_lineno]
    return textwrap.dedent("\n".join(lines))


def described(cls: type) -> str:
    if inspect.isfunction(cls):
        return f"### dfs.mirror.{cls.__name__}\n\n`{signature(cls.__name__, cls)}`\n\n{text_of(cls)}"
    call = f"`{signature(cls.__name__, cls)}`" if cls is DfsClient else ""
    parts = (f"### {cls.__name__}", call, text_of(cls), fields(cls), "\n".join(members(cls)))
    return "\n\n".join(part for part in parts if part)


def errors() -> str:
    lines = ["| error | code | built-in base class | meaning |", "| --- | --- | --- | --- |"]
    for cls in dict.fromkeys(ERRORS.values()):
        builtin = next((f"`{base.__name__}`" for base in cls.__bases__ if base.__module__ == "builtins"), "")
        about = text_of(cls).replace("\n\n", " ")
        lines.append(f"| `{cls.__name__}` | `{cls.code}` | {builtin} | {about} |".replace(" |  |", " | |"))
    return "\n".join(lines).replace(" |  |", " | |")


def reference() -> str:
    parts = [f"## {title}\n\n" + "\n\n".join(map(described, classes)) for title, classes in CLASSES.items()]
    return "\n\n".join([*parts, "## Errors", text_of(DfsError), "\n".join(members(DfsError)), errors()]) + "\n\n"


def regenerated(text: str) -> str:
    before, _, rest = text.partition(BEGIN)
    return before + BEGIN + "\n" + reference() + END + rest.partition(END)[2]


def test_reference_matches_docstrings() -> None:
    text = DOCUMENT.read_text("utf-8")
    assert text == regenerated(text), "run: make docs"


def test_every_class_that_the_client_takes_or_returns_is_described() -> None:
    documented = {cls.__name__ for classes in CLASSES.values() for cls in classes}
    named = {
        name
        for line in members(DfsClient)
        for name in re.findall(r"\b[A-Z]\w+", line.partition("\n")[0])
        if isinstance(getattr(filesystem, name, None), type) and getattr(filesystem, name).__module__.startswith("dfs")
    }
    assert {name for name in named if not name.endswith("Reply")} - documented <= {"DfsError"}


def public_modules() -> dict[str, ModuleType]:
    """Import the modules of the table "Public modules", in which `package.*` stands for all modules of a package."""
    table = DOCUMENT.read_text("utf-8").partition("\n## Public modules\n")[2].partition("\n## ")[0]
    names = []
    for name, is_package in re.findall(r"`(dfs(?:\.\w+)+)(\.\*)?`", table):
        names.append(name)
        if is_package:
            names += [found.name for found in pkgutil.iter_modules(importlib.import_module(name).__path__, f"{name}.")]
    return {name: importlib.import_module(name) for name in names}


def test_public_modules_have_everything_that_the_reference_describes() -> None:
    exported = [
        getattr(module, name)
        for module in public_modules().values()
        for name in getattr(module, "__all__", vars(module))
    ]
    described = [thing for things in CLASSES.values() for thing in things if thing not in DfsClient.__mro__[1:]]
    assert not [thing for thing in described if not any(thing is other for other in exported)]


def test_pages_name_only_public_modules() -> None:
    """Users take a dotted name for an import path, which then must work forever. Write dfs/raft/log.py instead."""
    root, public = DOCUMENT.parents[2], {*public_modules(), "dfs.csi"}  # the chart runs `python -m dfs.csi`
    top = "|".join(module.name for module in pkgutil.iter_modules([str(root / "dfs")]))
    named = {
        name
        for page in [root / "README.md", *(root / "docs").rglob("*.md")]
        for name in re.findall(rf"(?<![\w./-])dfs\.(?:{top})\b(?:\.\w+)*", page.read_text("utf-8"))
    }
    assert "dfs.client" in named
    objects = {name: pkgutil.resolve_name(name) for name in named}
    modules = {name if inspect.ismodule(found) else name.rpartition(".")[0] for name, found in objects.items()}
    assert not modules - public


if __name__ == "__main__":
    DOCUMENT.write_text(regenerated(DOCUMENT.read_text("utf-8")), "utf-8")
