"""The ZIP encoder, judged by `zipfile` and by the unzip and bsdtar that are installed."""

import io
import stat
import zipfile

import pytest

from dfs.web import zip_format
from dfs.web.archives import archive_name
from dfs.web.zip_format import Member, ZipEncoder, failure_trailer
from tests.support.frontends.archives import installed_readers, readers_that_accept


def file(name, mtime_s=0):
    return Member(name, stat.S_IFREG | 0o644, mtime_s)


def sample(content=bytes(range(256)) * 300):
    """Return the pieces of an archive's entries, and its end."""
    encoder = ZipEncoder(io.BytesIO())
    pieces = [encoder.whole(file(b"first"), content), *encoder.streamed(file(b"second"), len(content), [content])]
    return [*pieces, encoder.whole(file(b"third"), content)], b"".join(encoder.end())


@pytest.mark.parametrize("zip64_from", [zip_format.ZIP64_FROM, 100_000, 1])
def test_readers_accept_each_form_of_sizes_and_offsets(monkeypatch, tmp_path, zip64_from):
    monkeypatch.setattr(zip_format, "ZIP64_FROM", zip64_from)
    pieces, end = sample()
    assert (b"PK\6\6" in end) == (zip64_from <= 100_000)
    assert readers_that_accept(b"".join(pieces) + end, tmp_path) == installed_readers()


@pytest.mark.guarantee("An archive is complete or unreadable")
def test_no_reader_accepts_a_failed_archive_even_if_it_contains_a_zip_file(tmp_path):
    inner, inner_end = sample(b"x")
    pieces, _ = sample(b"".join(inner) + inner_end)
    assert readers_that_accept(pieces[0], tmp_path), "which is why the trailer exists"
    for count in range(len(pieces) + 1):
        assert not readers_that_accept(b"".join(pieces[:count]) + failure_trailer(), tmp_path), count


def test_any_name_and_time_can_be_stored():
    encoder = ZipEncoder(io.BytesIO())
    members = [file("é".encode(), -(10**12)), file(b"\xe9", 10**13)]
    with zipfile.ZipFile(io.BytesIO(b"".join([*(encoder.whole(one, b"") for one in members), *encoder.end()]))) as read:
        found = [(info.filename, info.date_time[0]) for info in read.infolist()]
    assert found == [("é", 1980), (b"\xe9".decode("cp437"), 2107)]


def test_archive_is_named_after_its_directory_and_snapshot():
    paths = ("/", "/a/b", "/a/.snapshot/s", "/.snapshot/s", "/a/.snapshot/s/b")
    assert [archive_name(path) for path in paths] == ["", "b", "a-s", "s", "b"]
