"""The write-back view agrees with a model of the directories, whatever it has forgotten or only filtered."""

import itertools
import random
from collections import Counter

import pytest
from msgspec.structs import replace

from dfs import paths
from dfs.mount.write_back import name_filter
from dfs.mount.write_back.view import MISSES_PER_PAGE, Undecided, Unloaded, View
from dfs.net import messages as m
from dfs.net.parts import FileStatus, Kind

PAGE_SIZE = 5
DIRECTORIES = {"/top": 1, "/top/a": 2, "/top/a/b": 3}


class Model:
    """The entries that exist, and a view of them. The masters have all changes at once."""

    def __init__(self):
        self.entries, self.asked, self._inodes = {}, Counter(), itertools.count(10)
        for path, inode in DIRECTORIES.items():
            self.entries[path] = FileStatus(path, Kind.DIRECTORY, 0, 0, 0, inode, 0, 0, 0)
        self.view = View()
        self.view.set_roots({1: "/top"})

    def toggle(self, path):
        """Create or remove a file on the masters."""
        if self.entries.pop(path, None) is None:
            self.entries[path] = FileStatus(path, Kind.FILE, 0, 0, 0, next(self._inodes), 1, 3, 0)

    def names(self, directory):
        return sorted(paths.basename(path) for path in self.entries if paths.parent(path) == directory)

    def load(self, query):
        while True:
            try:
                return query()
            except Unloaded as unloaded:
                request = unloaded.request
            self.asked[type(request)] += 1
            if isinstance(request, m.Stat):
                self.view.load(request, m.StatReply(found) if (found := self.entries.get(request.path)) else None)
            else:
                names = [name for name in self.names(request.path) if name > request.after]
                page = [replace(self.entries[f"{request.path}/{name}"], path=name) for name in names[:PAGE_SIZE]]
                self.view.load(request, m.ListDirectoryReply(tuple(page), len(names) > PAGE_SIZE))

    def get(self, directory, name):
        for above, inode in DIRECTORIES.items():
            if paths.is_below(directory, above) and inode not in self.view:
                self.load(lambda above=above: self.view.get(above))
        return self.load(lambda: self.view.get(self.view.resolve(DIRECTORIES[directory], name)))


@pytest.fixture
def model(monkeypatch):
    monkeypatch.setattr(m, "LIST_LIMIT_MAX", PAGE_SIZE)
    monkeypatch.setattr(name_filter, "BIT_COUNT", 1 << 20)
    return Model()


@pytest.mark.parametrize("seed", range(30))
def test_the_view_never_contradicts_the_masters(model, monkeypatch, seed):
    rng, view = random.Random(seed), model.view
    monkeypatch.setattr(name_filter, "BIT_COUNT", rng.choice([64, 1 << 20]))
    for directory in DIRECTORIES:
        for number in rng.sample(range(60), rng.choice([0, 4, 30])):
            model.toggle(f"{directory}/f{number}")
    for _ in range(600):
        directory, name, action = rng.choice(list(DIRECTORIES)), f"f{rng.randrange(60)}", rng.random()
        path = f"{directory}/{name}"
        if action < 0.03:
            view.shrink()
        elif action < 0.05 and directory != "/top":  # a direct mutation of a subtree
            for inner in DIRECTORIES:
                if paths.is_below(inner, directory):
                    model.toggle(f"{inner}/{name}")
            view.forget([f"{paths.at_inode(DIRECTORIES[paths.parent(directory)])}/{paths.basename(directory)}"])
        elif action < 0.15:  # a direct mutation
            model.toggle(path)
            view.forget([f"{paths.at_inode(DIRECTORIES[directory])}/{name}"])
        else:
            assert model.get(directory, name) == model.entries.get(path)
            if action < 0.5:  # a deferred one
                model.toggle(path)
                view.put(path, model.entries.get(path), is_new=True)
            elif action < 0.6:
                try:
                    assert model.load(lambda directory=directory: view.names(directory)) >= set(model.names(directory))
                except Undecided:
                    assert view.require_listed(directory).is_large


def test_free_names_of_a_large_directory_soon_need_no_request(model):
    for number in range(10 * PAGE_SIZE):
        model.toggle(f"/top/a/b/old{number}")
    for number in range(10 * MISSES_PER_PAGE):
        assert model.get("/top/a/b", f"early{number}") is None
    model.view.shrink()
    model.asked.clear()
    assert [model.get("/top/a/b", f"late{number}") for number in range(100)] == [None] * 100
    assert model.asked.total() <= 1, "a false positive"


def test_free_names_need_no_request_after_a_subdirectory_is_renamed(model):
    for number in range(2 * PAGE_SIZE):
        model.toggle(f"/top/a/old{number}")
    for number in range(3 * MISSES_PER_PAGE):
        assert model.get("/top/a", f"early{number}") is None
    moved = model.entries["/top/a/c"] = replace(model.entries.pop("/top/a/b"), path="/top/a/c")
    model.view.forget([f"{paths.at_inode(DIRECTORIES['/top/a'])}/{name}" for name in "bc"])
    assert [model.get("/top/a", name) for name in "bc"] == [None, moved]
    model.asked.clear()
    assert [model.get("/top/a", f"late{number}") for number in range(100)] == [None] * 100
    assert model.asked.total() <= 1, "a false positive"


def test_a_moved_ancestor_ends_what_is_known_of_a_large_directory(model):
    for number in range(2 * PAGE_SIZE):
        model.toggle(f"/top/a/b/f{number}")
    model.get("/top/a/b", "f0")
    model.view.shrink()
    assert DIRECTORIES["/top/a/b"] in model.view
    model.view.forget([f"{paths.at_inode(1)}/a"])
    assert DIRECTORIES["/top/a/b"] not in model.view
