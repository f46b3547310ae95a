"""A file that is deleted on a mount goes to the trash, unless it is young and has replaced nothing."""

import os

import pytest

from dfs.mount.fuse import protocol as k
from dfs.mount.handlers.namespace import RENAME_EXCHANGE
from tests.support.mount.daemon import Server

pytestmark = pytest.mark.long

AGE_S = 3600.0  # replaces `YOUNG_S`, so that a slow machine ages no file


class Editor:
    """Changes files in a directory of its own, in which another client has created `document`."""

    def __init__(self, cluster, other, directory, *, is_async):
        self.other, self.directory = other, directory
        other.make_directory(directory)
        other.put(b"old", f"{directory}/document")
        self.server = Server(cluster, is_async=is_async)
        self.parent = self.server.node(directory[1:])
        self.node("document")

    def node(self, name):
        return k.node_of(self.server.ask(k.Lookup(name), self.parent))

    def run(self, script):
        for step in script.split(";"):
            action, *names = step.split()
            getattr(self, action)(*names)

    def write(self, name):
        answer = self.server.ask(k.Create(name, os.O_RDWR | os.O_EXCL, 0o100644, 0), self.parent)
        handle = int.from_bytes(answer[-16:-8], "little")
        self.server.write(handle, b"new")
        for request in k.Flush, k.Release:
            self.server.ask(request(handle), k.node_of(answer))

    def age(self, name):
        self.server.filesystem._nodes[self.node(name)].created_s -= AGE_S + 1

    def mv(self, source, target, flags=0):
        self.server.ask(k.Rename(source, self.parent, target, flags), self.parent)

    def swap(self, source, target):
        self.mv(source, target, RENAME_EXCHANGE)

    def ln(self, source, target):
        self.server.ask(k.Link(self.node(source), target), self.parent)

    def rm(self, name):
        self.server.ask(k.Unlink(name), self.parent)

    def restart(self):
        self.server = self.server.successor()

    def trash(self):
        self.server.client.flush()
        paths = (entry.path.rpartition("/") for entry in self.other.list_trash())
        return sorted(name for directory, _, name in paths if directory == self.directory)


@pytest.fixture(params=[False, True], ids=["sync", "async"])
def editor(cluster, other, request, tmp_path, monkeypatch):
    monkeypatch.setattr("dfs.mount.cache.node.YOUNG_S", AGE_S)
    made = Editor(cluster, other, f"/{tmp_path.name}", is_async=request.param)
    yield made
    made.server.filesystem.close()
    made.server.end()


@pytest.mark.parametrize(
    ("script", "name"),
    [
        ("write notes; age notes", "notes"),
        ("write notes; restart", "notes"),
        ("write temporary; mv temporary document", "document"),
        ("write temporary; mv temporary document; mv document notes", "notes"),
        ("write notes; write temporary; mv temporary notes", "notes"),
        ("write temporary; swap temporary document; rm temporary", "document"),
        ("mv document backup; write document; rm backup", "document"),
        ("mv document backup; write document; rm backup; mv document backup; write document; rm backup", "document"),
        ("mv document backup; restart; write document; rm backup", "document"),
        ("write temporary; mv document backup; mv temporary document; rm backup", "document"),
        ("write temporary; mv document backup; ln temporary document; rm temporary", "document"),
        ("rm document; write document", "document"),
    ],
)
def test_a_saved_document_can_be_undeleted(editor, script, name):
    editor.run(f"{script}; rm {name}")
    assert name in editor.trash()
    editor.other.undelete(f"{editor.directory}/{name}")
    assert editor.other.read_file(f"{editor.directory}/{name}")[1] == b"new"


@pytest.mark.parametrize(
    ("script", "trash"),
    [
        ("write object; rm object; rm document", ["document"]),
        ("write partial; mv partial object; rm object", []),
        ("write lock; mv lock document; write lock; rm lock", []),
        ("write journal; age journal; rm journal" + "; write journal; rm journal" * 5, ["journal", "journal"]),
    ],
)
def test_scratch_files_skip_the_trash(editor, script, trash):
    editor.run(script)
    assert editor.trash() == trash
