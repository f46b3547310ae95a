"""utimensat(2) on real mounts."""

import sys
from collections.abc import Iterator

import pytest

from tests.support.mount.fuse_mounts import MountPair, mounted_pair

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MountPair]:
    with mounted_pair(tmp_path_factory.mktemp("times")) as found:
        yield found


@pytest.mark.parametrize("setup", ["mkdir $F", "echo data >$F", "exec >$F", "exec >$F; echo dirty"])
def test_setting_only_the_access_time_changes_only_the_ctime(pair: MountPair, setup: str) -> None:
    script = 'a=$(stat -c "%.9Y %.9Z" $F); touch -ch -a $F; b=$(stat -c "%.9Y %.9Z" $F); echo $a $b >&3'
    mtime, ctime, new_mtime, new_ctime = pair.shell(f"exec 3>&1; F=$(mktemp -up .); {setup}; {script}").split()
    assert new_mtime == mtime
    assert float(new_ctime) > float(ctime)


@pytest.mark.parametrize("time_ns", [-315_619_199_876_543_211, -1, 0])
def test_early_time_is_stored_for_open_and_closed_files(pair: MountPair, time_ns: int) -> None:
    program = f"""if True:
        import os
        with open("open{time_ns}", "wb", buffering=0) as file:
            file.write(b"dirty")
            os.utime(file.fileno(), ns=(0, {time_ns}))
            print(os.fstat(file.fileno()).st_mtime_ns)
        os.mkdir("closed{time_ns}")
        os.utime("closed{time_ns}", ns=(0, {time_ns}))
        print(os.stat("open{time_ns}").st_mtime_ns, os.stat("closed{time_ns}").st_mtime_ns)
    """
    assert pair.run(sys.executable, "-c", program).split() == [str(time_ns)] * 3
    with pair.cluster.client() as client:
        assert [client.stat(f"/{name}{time_ns}").mtime_ns for name in ("open", "closed")] == [time_ns] * 2


def test_changes_after_a_reset_of_the_cluster_time_are_visible(pair: MountPair) -> None:
    """The ctime of each file then moves back. A dirty file shows the attributes that its mount has recorded."""
    leader = pair.cluster.master("m1").leadership
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(leader, "now_ms", lambda: leader.clock.wall_ms() + 3_600_000)
        pair.shell("mkdir reset; echo data >reset/own; echo data >reset/other")
    program = f"""if True:
        import os, subprocess, sys, time
        files = [os.open(f"reset/{{name}}", os.O_RDWR) for name in ("own", "other")]
        subprocess.run([sys.executable, "-P", "-m", "dfs", "admin", "reset-time"], check=True, capture_output=True)
        os.fchmod(files[0], 0o601)
        os.chmod("{pair.second}/reset/other", 0o602)
        while os.fstat(files[1]).st_mode & 0o777 != 0o602:
            time.sleep(0.01)
        for file in files:
            os.write(file, b"dirty")
            print(oct(os.fstat(file).st_mode & 0o777))
    """
    assert pair.run(sys.executable, "-c", program).split() == ["0o601", "0o602"]
