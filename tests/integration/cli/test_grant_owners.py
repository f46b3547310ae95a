"""The owner and mode of a directory that `dfs key grant` creates, which decide the access on mounts."""

import pytest

from tests.support.in_process.site import new_site

pytestmark = pytest.mark.long


def test_only_a_sole_writer_owns_a_new_directory_and_others_are_warned(tmp_path):
    with new_site(tmp_path) as admin:
        for name, uid in ("bob", 1002), ("eve", 1003):
            admin.client.keys.create(name, f"/home/{name}", "read,list,write", owner=(uid, uid))
        grants = {"/read": "read,list", "/shared": "read,list,write --group 2000", "/own": "read,list,write"}
        for path, rights in grants.items():
            errors = [admin.run(f"dfs key grant {name} {path} --rights {rights}").stderr for name in ("bob", "eve")]
            assert ["deny these rights" in text for text in errors] == [False, path == "/own"]
            assert (admin.client.stat(path).uid == 1002) == (path == "/own")
