"""overlayfs behaves the same with its upper directory on a mount as on a local file system."""

import errno
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.mount.handlers.namespace import RENAME_NOREPLACE, RENAME_WHITEOUT
from tests.support.mount.fuse_mounts import MountPair, mounted_pair

pytestmark = pytest.mark.full

LOWER = """
    mkdir -p lower/{deleted,opaque,replaced,kept/sub,redirected} merged
    for f in appended chmod linked renamed target unlinked {deleted,opaque,replaced,kept/sub,redirected}/file; do
        echo $f >lower/$f
    done
    ln -s appended lower/symlink; mkfifo lower/fifo; touch -d 1960-01-01 lower/chmod
"""
WORKLOAD = """
    mkdir -p $BASE/{upper,work}
    up() { mount -t overlay overlay -o lowerdir=lower,upperdir=$BASE/upper,workdir=$BASE/work,$OPTIONS merged; }
    show() {
        find $1 -mindepth 1 -type d -printf '%P %m\\n' -o -printf '%P %y %m %s %l\\n' | sort
        (cd $1; grep -r -D skip '' . | sort; stat -c %Y chmod)
    }
    up; cd merged
    echo more >>appended; chmod 600 chmod; ln linked link; rm unlinked; mv renamed kept/sub/; mv symlink moved-symlink
    rm -r deleted opaque; mkdir opaque; touch opaque/new; mv redirected kept/; mv fifo kept/
    echo new >new; mv new target; mv target unlinked
    rm replaced/file; mkdir made; touch made/new; mv -T made replaced
    cd ..; show merged; umount merged
    show $BASE/upper; up; show merged; umount merged
"""
RENAME = """
import ctypes, os, sys
failed = ctypes.CDLL(None, use_errno=True).renameat2(-100, b"a", -100, b"b", int(sys.argv[1]))
os.stat("b")
print(ctypes.get_errno() if failed else 0, os.stat("a").st_mode, os.stat("a").st_rdev, *sorted(os.listdir()))
"""


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MountPair]:
    with mounted_pair(tmp_path_factory.mktemp("overlay")) as found:
        yield found


@pytest.mark.parametrize("options", ["redirect_dir=on", "redirect_dir=on,metacopy=on", "userxattr"])
def test_upper_directory_behaves_like_a_local_one(pair: MountPair, tmp_path: Path, options: str) -> None:
    def run(base: Path) -> str:
        script = f"BASE={base} OPTIONS={options}; {WORKLOAD}"
        return pair.run("unshare", "--mount", "bash", "-euc", script, cwd=tmp_path)

    pair.shell(LOWER, tmp_path)
    probe = f"mkdir u w; unshare --mount mount -t overlay o -o lowerdir=lower,upperdir=u,workdir=w,{options} merged"
    if subprocess.run(["bash", "-ec", probe], cwd=tmp_path, capture_output=True, check=False).returncode:
        pytest.skip("overlayfs cannot be mounted with a local upper directory here")
    expected = run(tmp_path / "local")
    assert "deleted c 0 0" in expected, "the workload left no whiteout"
    assert run(pair.first / tmp_path.name) == expected


@pytest.mark.parametrize(
    ("flags", "setup", "number"),
    [(0, "", 0), (0, "b", 0), (RENAME_NOREPLACE, "", 0), (RENAME_NOREPLACE, "b", errno.EEXIST)],
)
def test_whiteout_is_visible_immediately(pair: MountPair, flags: int, setup: str, number: int) -> None:
    directory = Path(pair.shell(f"cd $(mktemp -dp $PWD); touch a {setup}; chmod 600 a; ls -l >&2; pwd").strip())
    mode = stat.S_IFREG | 0o600 if number else stat.S_IFCHR
    found = pair.run(sys.executable, "-c", RENAME, str(flags | RENAME_WHITEOUT), cwd=directory)
    assert found.split() == [str(number), str(mode), "0", "a", "b"]
