"""The filter of a directory and the archive of a selection, at the HTTP level."""

import http.client
import io
import json
import zipfile

import pytest

from dfs.client import VersioningState
from dfs.errors import Conflict, NotFound
from dfs.http.messages import Request
from dfs.web import archives
from dfs.web.files import PAGE_SIZE
from dfs.web.sessions import Sessions
from tests.support.frontends.archives import readers_that_accept
from tests.support.frontends.web import Visitor

pytestmark = pytest.mark.long

COMPLETE = pytest.mark.guarantee("An archive is complete or unreadable")


def select(visitor, path, names):
    return visitor.send("POST", "/api/selection", json.dumps(names), path=path)


def archived(visitor, path, names):
    reply = visitor.get("archive", path=path, **select(visitor, path, names).json)
    with zipfile.ZipFile(io.BytesIO(reply.body)) as opened:
        return [(name.partition("/")[2], opened.read(name)) for name in opened.namelist()[1:]]


def with_key(client, dashboard, root, rights):
    key, visitor = (
        client.keys.create(f"{root}-{rights}".translate({47: "k", 44: "-"}), root, rights),
        Visitor(dashboard.url),
    )
    assert visitor.log_in(key_file=client.keys.key_file(key).to_text()).status == 200
    return visitor


@pytest.mark.parametrize("order", ["asc", "desc"])
@pytest.mark.parametrize("sort", ["name", "size"])
def test_filter_covers_all_pages_in_both_directions(client, home, operator, sort, order):
    sizes = {f"{number:03}{'-IMG' * (number % 2)}": number % 7 for number in range(2 * PAGE_SIZE + 20)}
    client.put_many({f"{home}/{name}": bytes(size) for name, size in sizes.items()})
    ascending = sorted((name for name in sizes if "IMG" in name), key=sizes.get if sort == "size" else None)
    query = {"path": home, "filter": "img", "sort": sort}
    first = operator.get("list", **query, order=order).json
    second = operator.get("list", **query, order=order, **first["next"]).json
    names = [entry["name"] for entry in first["entries"] + second["entries"]]
    assert (names, second["has_more"]) == (ascending if order == "asc" else ascending[::-1], False)
    back = operator.get("list", **query, order="desc" if order == "asc" else "asc", **second["previous"]).json
    assert back["entries"] == first["entries"][::-1]


def test_stat_has_the_versioning_of_the_content_that_an_upload_replaces(client, dashboard, home, operator):
    client.make_directory(f"{home}/kept")
    client.versioning.set(f"{home}/kept", VersioningState.ENABLED)
    client.put_many({f"{home}/kept/sub/a": b"", f"{home}/plain": b""}, parents=True)
    client.symlink("kept/sub/a", f"{home}/in")
    client.symlink("../plain", f"{home}/kept/out")
    client.snapshots.create(home, "s")
    found = {name: operator.get("stat", path=f"{home}/{name}").json for name in ("in", "kept/out", ".snapshot/s/plain")}
    assert [name for name, status in found.items() if status["versioning"]] == ["in"]
    visitor = with_key(client, dashboard, f"{home}/kept/sub", "write")
    assert visitor.get("stat", path=f"{home}/kept/sub/a").json["versioning"]["state"] == "enabled"
    client.snapshots.remove(home, "s")


def test_archive_of_a_selection_has_only_that_and_follows_no_link(client, dashboard, home):
    client.put_many({f"{home}/{name}": name.encode() for name in ("a/x", "a-b", "c", "other/y")}, parents=True)
    client.symlink("other", f"{home}/link")
    client.snapshots.create(home, "s")
    expected = [("a/", b""), ("a/x", b"a/x"), ("a-b", b"a-b"), ("link", b"other")]
    visitor = with_key(client, dashboard, home, "read,list")
    for path in (home, f"{home}/.snapshot/s"):
        assert archived(visitor, path, ["link", "a-b", "a", "a"]) == expected
    client.snapshots.remove(home, "s")


@pytest.mark.guarantee("The dashboard grants no extra access")
def test_selection_needs_valid_names_its_session_and_the_rights(client, dashboard, home, operator):
    client.touch(f"{home}/a")
    too_many = [str(number) for number in range(archives.SELECTION_MAX + 1)]
    for names in ([], [""], [".."], ["../x"], ["a\0"], [1], {"a": 1}, too_many):
        assert select(operator, home, names).status == 400
    assert select(with_key(client, dashboard, home, "list"), home, ["a"]).status == 403
    visitor = with_key(client, dashboard, home, "read,list")
    assert select(visitor, "/data", ["three"]).status == 403
    replaced, latest = (select(visitor, home, [name]).json for name in ("a", "three"))
    assert visitor.get("archive", path="/data", **latest).status == 403
    assert visitor.get("archive", path=home, **replaced).status == 404
    assert operator.get("archive", path="/data", **latest).status == 404


@COMPLETE
def test_missing_entry_breaks_the_response_and_the_archive(client, home, operator, tmp_path):
    client.touch(f"{home}/a")
    with pytest.raises(http.client.IncompleteRead) as cut:
        archived(operator, home, ["a", "missing"])
    assert not readers_that_accept(cut.value.partial, tmp_path)


@COMPLETE
@pytest.mark.parametrize("is_replaced", [False, True])
def test_archive_fails_if_a_selected_directory_goes_while_it_is_listed(client, home, monkeypatch, is_replaced):
    client.put_many({f"{home}/dir/a": b"", f"{home}/other/b": b""}, parents=True)
    session = Sessions(client).begin_as_operator(client.access.load_key().ring.refresh().current)

    def walk(path):
        """End silently, as `walk` does if the directory is gone after the first page."""
        monkeypatch.undo()
        client.rename(path, f"{home}/moved")
        if is_replaced:
            client.symlink("other", path)
        return ()

    monkeypatch.setattr(session.client, "walk", walk)
    response = archives.send_archive(Request("GET", "", "", {}, iter(())), session, client.stat(home), ["dir"])
    with pytest.raises(Conflict if is_replaced else NotFound):
        list(response.body)
