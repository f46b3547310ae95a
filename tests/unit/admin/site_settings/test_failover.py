"""The manual's procedures to set up a mirror, fail over and fail back, typed as they are printed."""

import re
import shutil

import pytest

from tests.support.deployment.guide import BACKUP_GUIDE, BACKUP_REFERENCE, blocks
from tests.support.in_process.mirror import picture
from tests.support.in_process.site import LIFECYCLE, new_site, public_policy


def confirmed(lines, options=""):
    return [f"{line} --yes {options}" if " apply " in line and "--plan" not in line else line for line in lines]


@pytest.mark.parametrize("is_new", [False, True], ids=["old cluster", "new cluster"])
def test_the_manual_fails_over_and_back_with_the_settings(a, b, tmp_path, is_new):
    at_source, at_target = blocks("mirror-to-a-second-site", BACKUP_GUIDE)
    once, regularly, pull_settings = blocks("mirror-the-settings", BACKUP_GUIDE)
    a.client.put(bytes(500_000), "/projects/large", parents=True)
    a.run(
        "dfs key create app --path /projects --rights read,list,write -o app.key", "dfs quota set /projects --bytes 1G"
    )
    assert a.s3("app.key", "PUT", "/projects?policy", public_policy("projects"))[0] == 204
    assert a.s3("app.key", "PUT", "/projects?lifecycle", LIFECYCLE)[0] == 200
    a.run(*at_source, *once, *regularly, *regularly)
    a.run("dfs snapshot create /projects first", "dfs snapshot create /settings first")
    for name in "mirror.key", "mirror-settings.key", "app.key":
        shutil.copy(a.folder / name, b.folder)
    assert "first" in b.run(*at_target).stdout
    b.run(*pull_settings)
    a.client.put(b"only at A", "/projects/late")

    for lines in blocks("fail-over-to-the-mirror"):
        b.run(*confirmed(lines))
    assert b.saved() == a.saved()
    assert b.s3("keys/app.key", "PUT", "/projects/new", b"at B")[0] == 200
    assert b.s3(None, "GET", "/projects/new") == (200, b"at B")
    assert b.s3("app.key", "GET", "/projects/new")[0] == 403
    b.client.write_at("/projects/large", 5, b"at B")
    b.run("dfs key create newcomer --path /projects --rights read -o newcomer.key")

    with new_site(tmp_path / "new") as new:
        home, steps = new if is_new else a, blocks("fail-back")
        a.run("dfs snapshot schedule rm /projects")
        b.run(*steps[0])
        shutil.copy(b.folder / "keys/mirror.key", home.folder / "back.key")
        back = home.run(*steps[1])
        if not is_new:
            assert ", 8 B in" in back.stdout
            (saved,) = [it.name for it in a.client.snapshots.list("/projects") if it.name in back.stderr]
            assert a.client.exists(f"/projects/.snapshot/{saved}/late")
        b.client.put(b"last", "/projects/last")
        expected = picture(b.client, "/projects")
        b.run(*steps[2])
        shutil.copy(b.folder / "back.json", home.folder)
        home.run(*confirmed(steps[3]))
        assert home.saved() == b.saved()
        assert home.s3(None, "GET", "/projects/last") == (200, b"last")
        assert home.s3("keys/app.key" if is_new else "app.key", "GET", "/projects/last") == (200, b"last")

        if is_new:
            shutil.copy(new.folder / "keys/mirror.key", b.folder)
        b.run(*(f"dfs key revoke {name}" for name in ("app", "newcomer", "mirror-settings")))
        shutil.rmtree(b.folder / "keys")
        resumed = b.run(*steps[4])
        assert (", 0 B in" in resumed.stdout, resumed.stderr) == (True, "")
        assert not next(b.client.snapshots.mirrors("/mirrors/projects")).is_promoted
        for site, root in (home, "/projects"), (b, "/mirrors/projects"):
            found = picture(site.client, root)
            assert found.pop("")[0][:4] == expected[""][0][:4]  # the bucket settings differ in their keys
            assert found == {path: it for path, it in expected.items() if path}

    b.run(*blocks("fail-over-to-the-mirror")[0])
    assert b.s3(None, "GET", "/projects/last")[0] == 403
    b.run(*blocks("fail-over-to-the-mirror")[1], *confirmed(blocks("fail-over-to-the-mirror")[3], "--recreate-revoked"))
    assert b.s3(None, "GET", "/projects/last") == (200, b"last")


def test_a_mirror_gets_no_settings_until_it_is_promoted_and_moved(a, b):
    a.run("dfs key create m --path /p --rights read,list,write -o ../../m.key", "dfs quota set /p --names 5")
    a.run("dfs snapshot create /p s", "dfs admin settings save ../../site.json")
    b.run("dfs snapshot pull --from ../../m.key /p /q")
    apply = "dfs admin settings apply ../../site.json --key-dir keys --yes"
    assert b.run(apply, code=1).stdout.count("run: dfs snapshot promote /q && dfs mv -T /q /p") == 2
    b.run("dfs mv -T /q /p")
    assert b.run(apply, code=1).stdout.count("'/p' is still a mirror") == 2
    assert (b.client.keys.list(), [*b.client.quotas.list()]) == ([], [])
    b.run("dfs snapshot promote /p", apply)
    assert b.saved() == a.saved()


def test_the_buckets_of_a_mirror_of_the_root_keep_their_names(a, b):
    a.client.put(b"x", "/web/f", parents=True)
    a.client.put(b"of A", "/notes")
    b.client.put(b"of B", "/notes")
    a.run("dfs key create m --path / --rights read,list,write -o m.key")
    a.s3("m.key", "PUT", "/web?policy", public_policy("web"))
    a.run("dfs snapshot create / s", "dfs admin settings save ../../site.json")
    b.run(f"dfs snapshot pull --from {a.folder}/m.key / /mirrors/site-a", "dfs snapshot promote /mirrors/site-a")
    b.run(re.search(r"`(dfs mv [^`]*site-a[^`]*)`", BACKUP_REFERENCE.read_text("utf-8"))[1], input="n\n")
    assert bytes(b.client.read_file("/notes")[1]) == b"of B"
    b.run("dfs admin settings apply ../../site.json --key-dir k --yes --allow-public")
    assert b.s3(None, "GET", "/web/f") == (200, b"x")
