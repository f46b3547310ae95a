"""A quota error names the unfinished transfers that fill the quota, for callers who may list them."""

import pytest

from dfs.net import messages as m
from dfs.net.parts import PackedFile
from dfs.rules.partial_names import partial_file_name, upload_name
from tests.support.in_process.keys import EXTENTS, World, content

LEFTOVERS = {
    f"/data/a/b/{partial_file_name('video')}": "",
    f"/data/a/{upload_name('video')}": f"/{partial_file_name('video')}",
    "/data/.s3-uploads": "/id/00001",
}


@pytest.fixture
def world():
    with World() as made:
        yield made


def refusals(user):
    batch = user.do(m.CommitMany, content()[0], (PackedFile("/data/new", EXTENTS),), 1)
    replies = user.send(m.CommitFile, "/data/new", *content(), 1), user.send(m.CheckPut, "/data/new", 0, 4)
    texts = [reply.text for reply in (*replies, *batch.failures)]
    assert all("quota" in text for text in texts)
    return texts


@pytest.mark.parametrize("leftover", LEFTOVERS)
def test_the_error_names_a_large_leftover(world, leftover):
    world.admin.put(leftover + LEFTOVERS[leftover], bytes(500))
    world.admin.put("/data/.hidden", bytes(499))
    world.admin.put(f"/data/{partial_file_name('tiny')}", b"x")
    world.admin.do(m.SetQuota, "/data", 0, 1000)
    for text in (*refusals(world.admin), *refusals(world.key("lists"))):
        assert f"count too: {leftover!r} (500 B). " in text
        assert "dfs rm -r" in text
    assert not any("count too" in text for text in refusals(world.key("blind", rights=m.KeyRights.APPEND)))


def test_a_key_learns_of_no_leftover_outside_its_directory(world):
    user = world.key("k")
    world.admin.put(f"/other/{partial_file_name('secret')}", bytes(1000))
    world.admin.do(m.SetQuota, "/", 0, 1000)
    assert all("secret" in text for text in refusals(world.admin))
    assert not any("secret" in text for text in refusals(user))
    assert "secret" not in str(user.send(m.CheckPut, "/data/new", 0, 4))
