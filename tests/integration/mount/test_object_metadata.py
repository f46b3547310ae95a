"""S3 metadata as an extended attribute of a mount. tests/integration/s3/test_metadata_backups.py runs real tools."""

import hashlib
import itertools
import os

import pytest
from msgspec.structs import replace

from dfs import errors
from dfs.client.object_metadata import portable
from dfs.client.object_metadata.record import Metadata, metadata_of
from dfs.client.object_metadata.stored_tags import tag_xattrs, tags_of
from dfs.mount.fuse import protocol as k
from dfs.net.parts import PORTABLE_XATTR, NewAttributes
from tests.support.mount.daemon import begin
from tests.support.mount.machine import CHUNK

pytestmark = pytest.mark.long

DATA = b"0123456789" * (CHUNK // 4)  # committed in several steps
HEADERS = (("content-type", "text/csv"),)
STORED = Metadata(len(DATA), hashlib.md5(DATA, usedforsecurity=False).digest(), HEADERS)
VALUE = portable.encode(portable.Portable(len(DATA), STORED.etag_text(), headers=dict(HEADERS)))
SET = k.SetXattr(PORTABLE_XATTR, VALUE, 0)
GET = k.GetXattr(PORTABLE_XATTR, 4096)


def shown(machine, node):
    """The value of the attribute without the name and the time of its file."""
    return portable.encode(replace(portable.decode(machine.ask(GET, node)), name="", mtime_us=None))


def write(machine, handle, data):
    for offset in range(0, len(data), CHUNK):
        machine.write(handle, data[offset : offset + CHUNK], offset)


@pytest.mark.parametrize("is_edited", [False, True])
@pytest.mark.parametrize("when", ["before the open", "before the data", "before the close", "after the close"])
def test_the_attribute_can_be_set_at_any_time(here, other, when, is_edited):
    name = f"{when}-{is_edited}"
    node = here.put(name, b"")

    def reach(point):
        if point == when:
            here.ask(SET, node)
            assert here.ask(k.ListXattr(4096), node) == PORTABLE_XATTR.encode() + b"\0"

    reach("before the open")
    handle = here.open(node)
    reach("before the data")
    write(here, handle, DATA[::-1] if is_edited else DATA)
    reach("before the close")
    here.close(handle)
    reach("after the close")
    assert metadata_of(other.stat(f"/{name}")) == (Metadata(len(DATA), b"", HEADERS) if is_edited else STORED)
    assert (shown(here, node) == VALUE) is not is_edited


def test_a_pending_value_survives_the_daemon_and_the_close_of_a_duplicate(cluster, other):
    first = begin(cluster)
    node, handle = first.create("restored")
    first.ask(k.Release(handle))
    first.ask(SET, node)
    handle = int.from_bytes(first.ask(k.Open(os.O_WRONLY), node)[:8], "little")
    first.write(handle, DATA[:10])
    first.ask(k.Fsync(handle))
    second = first.successor()
    second.ask(k.Flush(handle))
    assert metadata_of(other.stat("/restored")) == Metadata(10, b"", HEADERS)
    write(second, handle, DATA)
    second.ask(k.Flush(handle))
    second.end()
    assert metadata_of(other.stat("/restored")) == STORED


@pytest.mark.parametrize(
    ("name", "data", "is_kept"),
    [("same", DATA, True), ("different", DATA[::-1], False), ("byte", b"x", False)],
    ids=["same", "different", "byte"],
)
def test_the_metadata_ends_with_the_content(here, other, name, data, is_kept):
    other.put(DATA, f"/{name}", attributes=STORED.attributes((("k", "v"),)))
    before, handle = here.ask(GET, node := here.look(name)), here.open(node)
    write(here, handle, data)
    here.close(handle)
    assert here.ask(GET, node) == before if is_kept else not other.stat(f"/{name}").xattrs
    assert bool(here.ask(k.ListXattr(4096), node)) is is_kept


def test_the_metadata_of_appended_records_survives_the_seal(here, other):
    with other.appender("/log") as appender:
        appender.append(b"record").result()
        value = portable.Portable(6, hashlib.md5(b"record", usedforsecurity=False).hexdigest())
        here.ask(k.SetXattr(PORTABLE_XATTR, portable.encode(value), 0), here.look("log"))
    other.utime("/log", (1, 1))
    assert metadata_of(other.stat("/log")).etag_text() == value.etag


def test_flags_and_bad_values_are_as_for_other_attributes_but_a_removal_loses_nothing(here, other):
    node = here.put("flags", DATA)
    with pytest.raises(errors.NoAttribute):
        here.ask(SET._replace(flags=os.XATTR_REPLACE), node)
    here.ask(SET._replace(flags=os.XATTR_CREATE), node)
    with pytest.raises(FileExistsError):
        here.ask(SET._replace(flags=os.XATTR_CREATE), node)
    with pytest.raises(errors.InvalidArgument):
        here.ask(SET._replace(value=b"{"), node)
    assert other.listxattr("/flags") == ["system.dfs.content.s3"]
    assert shown(here, node) == VALUE
    with pytest.raises(PermissionError):
        here.ask(k.RemoveXattr(PORTABLE_XATTR), node)
    assert shown(here, node) == VALUE
    here.ask(k.RemoveXattr("system.dfs.content.s3"), node)
    with pytest.raises(OSError, match="No data"):
        here.ask(k.RemoveXattr(PORTABLE_XATTR), node)


def test_clearing_the_listed_attributes_hides_the_metadata_for_a_while(here, other, monkeypatch):
    node = here.put("listed", DATA)
    here.ask(SET, node)
    assert here.ask(k.ListXattr(4096), node)
    here.ask(k.RemoveXattr(PORTABLE_XATTR), node)
    assert (here.ask(k.ListXattr(4096), node), metadata_of(other.stat("/listed"))) == (b"", STORED)
    with pytest.raises(OSError, match="No data"):
        here.ask(GET, node)
    here.ask(SET._replace(flags=os.XATTR_CREATE), node)
    assert shown(here, node) == VALUE
    monkeypatch.setattr("dfs.mount.handlers.cleared.HIDDEN_S", 0.0)
    here.ask(k.RemoveXattr(PORTABLE_XATTR), node)
    assert shown(here, node) == VALUE


def test_a_change_during_the_verification_gets_no_etag(here, other, monkeypatch):
    node, verify = here.put("raced", DATA), portable.verify

    def verify_and_change(*arguments):
        verified = verify(*arguments)
        other.write_at("/raced", 0, b"x")
        return verified

    monkeypatch.setattr(portable, "verify", verify_and_change)
    with pytest.raises(errors.Conflict):
        here.ask(SET, node)
    assert other.listxattr("/raced") == []


def test_reading_the_attribute_and_a_small_write_cost_no_additional_request(counted):
    counted.client.put(DATA, "/counted", attributes=STORED.attributes())
    node = counted.look("counted")
    counted.calls.clear()
    counted.ask(k.ListXattr(4096), node)
    assert shown(counted, node) == VALUE
    assert counted.calls == {"Stat": 2}
    handle = counted.open(node)
    counted.calls.clear()
    counted.write(handle, b"x")
    counted.close(handle)
    assert counted.calls == {"WriteRange": 1}


@pytest.mark.parametrize("case", ["create", "seal"])
def test_a_resent_request_has_its_effect_once(cluster, other, monkeypatch, case):
    value = portable.encode(portable.Portable(6, headers=dict(HEADERS)))
    body = k.SetXattr(PORTABLE_XATTR, value, os.XATTR_CREATE)
    stored = Metadata(6, b"", HEADERS).attributes()
    for step in itertools.count(1):
        server = begin(cluster)
        with other.appender("/file") as appender:
            if case == "seal":
                appender.append(b"record").result()
            else:
                other.put(b"record", "/file", overwrite=True)
            node = server.node("file")
            if has_died := server.dies(monkeypatch, step, body, node):
                unique, server = server.unique, server.successor()
                server.ask(body, node, again=unique)
        server.end()
        assert other.stat("/file").xattrs == stored.xattrs
        if not has_died:
            break
    assert step > 2


@pytest.mark.parametrize(("before", "after"), [(1, 0), (0, 1)], ids=["emptied", "filled"])
def test_a_backup_that_was_emptied_or_filled_gets_its_headers_and_tags(here, other, before, after):
    node, value = here.put(f"resized-{after}", b""), portable.Portable(before, headers=dict(HEADERS), tags={"k": "v"})
    here.ask(SET._replace(value=portable.encode(value)), node)
    handle = here.open(node)
    write(here, handle, b"x" * after)
    here.close(handle)
    status = other.stat(f"/resized-{after}")
    assert (metadata_of(status).headers, tags_of(status)) == (HEADERS, (("k", "v"),))


def test_a_pending_value_does_not_hide_later_tags(here, other):
    here.ask(SET, node := here.put("tagged", b""))
    other.set_attributes("/tagged", NewAttributes(xattrs=tag_xattrs((("k", "v"),))))
    assert portable.decode(here.ask(GET, node)).tags == {"k": "v"}


@pytest.mark.parametrize("flags", [os.O_APPEND, os.O_TRUNC], ids=["append", "truncate"])
def test_a_pending_value_is_stored_however_the_file_is_opened(here, other, flags):
    here.ask(SET, node := here.put(f"opened-{flags}", b""))
    handle = here.open(node, os.O_WRONLY | flags)
    for offset in range(0, len(DATA), CHUNK // 8):
        here.write(handle, DATA[offset : offset + CHUNK // 8], offset)
        here.ask(k.Fsync(handle))
    here.close(handle)  # /proc does not have the process, as for one in another PID namespace
    other.utime(f"/opened-{flags}", (1, 1))
    assert metadata_of(other.stat(f"/opened-{flags}")) == STORED


def test_a_pending_value_survives_another_open(here, other):
    here.ask(SET, node := here.put("reopened", b""))
    handle = here.open(node)
    here.write(handle, DATA[:10])
    here.ask(k.Flush(handle))
    here.close(here.open(node))
    write(here, handle, DATA)
    here.close(handle)
    assert metadata_of(other.stat("/reopened")) == STORED


def test_a_pending_value_does_not_reach_the_object_of_another_client(here, other):
    here.ask(SET, node := here.put("replaced", b""))
    handle = here.open(node)
    write(here, handle, DATA)
    here.ask(k.Fsync(handle))
    theirs = Metadata(len(DATA), b"", (("content-disposition", "attachment"),))
    other.put(DATA[::-1], "/replaced", overwrite=True, attributes=theirs.attributes())
    here.close(handle)
    assert metadata_of(other.stat("/replaced")) == theirs


@pytest.mark.parametrize("has_writer", [False, True])
def test_a_reader_does_not_prolong_a_pending_value(here, other, has_writer):
    name = f"abandoned-{has_writer}"
    reader = here.open(node := here.put(name, b""), os.O_RDONLY)
    here.ask(SET, node)
    if has_writer:
        here.close(here.open(node))
    other.put(b"theirs", f"/{name}", overwrite=True)
    handle = here.open(node)
    here.write(handle, b"x")
    here.close(handle)
    here.close(reader)
    assert other.listxattr(f"/{name}") == []


def test_a_value_that_is_set_on_an_open_file_survives_the_daemon(cluster, other):
    first = begin(cluster)
    node, handle = first.create("open")
    first.ask(SET, node)
    write(first, handle, DATA)
    first.ask(k.Fsync(handle))
    second = first.successor()
    second.ask(k.Flush(handle))
    second.end()
    assert metadata_of(other.stat("/open")) == STORED


@pytest.mark.parametrize("is_pending", [False, True])
def test_a_removal_during_a_rewrite_loses_no_metadata(here, other, is_pending):
    node = here.put(f"cleared-{is_pending}", b"" if is_pending else DATA)
    here.ask(SET, node)
    handle = here.open(node)
    write(here, handle, DATA)
    with pytest.raises(PermissionError):
        here.ask(k.RemoveXattr(PORTABLE_XATTR), node)
    here.close(handle)
    assert metadata_of(other.stat(f"/cleared-{is_pending}")) == STORED


def test_an_ordinary_attribute_of_the_same_name_stays_usable(here, other):
    other.put(DATA, "/ordinary", attributes=STORED.attributes())
    other.setxattr("/ordinary", PORTABLE_XATTR, b"mine")
    node, copy = here.look("ordinary"), here.put("ordinary-copy", DATA)
    handle = here.open(node)
    write(here, handle, DATA)
    here.close(handle)
    here.ask(SET._replace(value=here.ask(GET, node)), copy)
    for one in node, copy:
        assert here.ask(k.ListXattr(4096), one) == PORTABLE_XATTR.encode() + b"\0"
        assert here.ask(GET, one) == b"mine"
        here.ask(k.RemoveXattr(PORTABLE_XATTR), one)
    assert (shown(here, node), other.listxattr("/ordinary-copy")) == (VALUE, [])


def test_a_value_that_was_stored_unconverted_is_shown_until_it_is_replaced(here, other):
    other.put(DATA, "/unconverted", attributes=NewAttributes(xattrs=((PORTABLE_XATTR, VALUE),)))
    node = here.look("unconverted")
    assert shown(here, node) == VALUE
    here.ask(SET._replace(flags=os.XATTR_REPLACE), node)
    assert other.stat("/unconverted", with_xattrs=True).xattrs == STORED.attributes().xattrs


@pytest.mark.parametrize("data", [DATA, b""], ids=["open for writing", "pending"])
def test_a_removal_never_erases_the_stored_metadata(here, other, data):
    node = here.put(name := f"kept-{len(data)}", data)
    here.ask(SET, node)
    handle, before = here.open(node), other.stat(f"/{name}", with_xattrs=True).xattrs
    with pytest.raises(PermissionError):
        here.ask(k.RemoveXattr(PORTABLE_XATTR), node)
    here.close(handle)
    assert other.stat(f"/{name}", with_xattrs=True).xattrs == before != ()
