"""Real programs work on a mount as on a local disk.

`make test-full` runs each for minutes, and those that take long anyway.
"""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.mount.fuse_mounts import MountPair, mounted_pair
from tests.support.tiers import sampled

pytestmark = pytest.mark.long

LONG_S = 3600.0

GIT = """
    export GIT_CONFIG_GLOBAL=/dev/null EMAIL=a@a GIT_AUTHOR_NAME=a GIT_COMMITTER_NAME=a
    git init -q --template= one; cd one; mkdir a b
    for i in $(seq $SIZE); do seq $i $((i*50)) > a/$i; cp a/$i b/$i; done
    git add .; git commit -qm first; git mv a c; git rm -rq b; git commit -qm second
    git clone -q . ../two; cd ../two; git gc -q; git fsck --strict; git status --porcelain; ls
"""
MAKE = """
    mkdir o; echo 'int main(void){return 0;}' > main.c
    for i in $(seq $SIZE); do echo "int f$i(int x){return x+$i;}" > f$i.c; done
    printf 'all: $(patsubst %%.c,o/%%.o,$(wildcard *.c))\\n\\tcc -o program $^\\n' > Makefile
    printf 'o/%%.o: %%.c\\n\\tcc -c -o $@ $<\\n' >> Makefile
    make -s -j4; ./program; touch main.c; make --no-print-directory | grep -c -- -c; rm -r o
"""
RSYNC = """
    mkdir -p from/a/b; for i in $(seq $SIZE); do seq $i > from/a/$i; ln -s ../$i from/a/b/$i; done
    touch -d 2001-02-03 from/a  # rsync compares whole seconds, and all of this may happen within one
    rsync -a from/ to; rsync -a --delete --itemize-changes from/ to; rm from/a/1; seq 7 > from/a/2
    rsync -a --delete --itemize-changes from/ to | wc -l
"""
SQLITE = f"""
    cat > program <<'END'
import sqlite3, sys
for mode in "delete", "wal":
    base = sqlite3.connect(mode)
    base.execute("pragma journal_mode=" + mode)
    base.execute("create table t (a integer primary key, b)")
    for turn in range(int(sys.argv[1])):
        base.executemany("insert into t (b) values (randomblob(?))", [(200,)] * 300)
        base.commit()
        base.execute("update t set b = 'x' where a % 3 = 0")
        base.rollback()
        base.execute("delete from t where a % 3 = 1")
        base.commit()
    base.close()
    base = sqlite3.connect(mode)
    for question in "pragma integrity_check", "select min(a), max(a % 3) from t":
        print(*base.execute(question).fetchone())
END
    {sys.executable} program $SIZE
"""
FIO = """
    for how in '--ioengine=psync --rw=randrw --bs=4k-64k' '--ioengine=mmap --rw=randwrite --bs=4k'; do
        fio --name=v --directory=. --size=${SIZE}m --verify=crc32c --verify_fatal=1 --output=/dev/null $how
    done
"""
STRESS = """
    stress-ng --temp-path . --timeout ${SIZE}s --verify --rename 1 --dentry 1 --dentries 64 --dir 1 --seek 1 --hdd 1 \\
        --hdd-bytes 4m --chmod 1 --utime 1 --lockf 1 --flock 1 --symlink 1 --open 1 2>&1 | grep -E 'fail|error' || true
"""
PROGRAMS = {  # name: script, expected output, size in CI (0: left out) and size in `make test-full`
    "git": (GIT, "c\n", 3, 300),
    "make": (MAKE, "1\n", 4, 100),
    "rsync": (RSYNC, "3\n", 10, 1000),
    "sqlite3": (SQLITE, "ok\n2 2\nok\n2 2\n", 1, 20),
    "fio": (FIO, "", 0, 32),
    "stress-ng": (STRESS, "", 0, 20),
}
SHORT = [(name, short) for name, (_, _, short, _) in PROGRAMS.items() if short]
LONG = [(name, long) for name, (*_, long) in PROGRAMS.items()]


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MountPair]:
    base = tmp_path_factory.mktemp("programs").resolve()
    with mounted_pair(base, LONG_S) as found:
        found.timeout_s = LONG_S
        yield found


@pytest.mark.parametrize(("name", "size"), sampled(SHORT + LONG, SHORT))
def test_a_program_works_on_a_mount(pair: MountPair, name: str, size: int) -> None:
    script, expected, *_ = PROGRAMS[name]
    if name != "sqlite3" and shutil.which(name) is None:  # sqlite3 is part of Python
        pytest.skip(f"{name} is not installed")
    place = pair.first / name
    place.mkdir()
    assert pair.shell(f"SIZE={size}\n{script}", place) == expected
    pair.shell(f"rm -r {name}")


@pytest.mark.parametrize("count", sampled(["200", "2000"], ["200"]))  # each commit costs this process a descriptor
def test_random_operations_preserve_every_byte(pair: MountPair, count: str) -> None:
    program = Path(__file__).parents[2] / "support" / "models" / "random_file_operations.py"
    commands = [
        [sys.executable, str(program), str(place), count, str(seed)]
        for seed, place in enumerate((pair.first, pair.second))
    ]
    running = [subprocess.Popen(command, stderr=subprocess.PIPE, text=True) for command in commands]
    said = [program.communicate(timeout=pair.timeout_s)[1] for program in running]
    assert [program.returncode for program in running] == [0, 0], said
