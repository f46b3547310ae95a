"""Check that the CPU time of each command and interface grows no faster than its job, from N to 10 N.

Two clusters, each with one master and one chunk server, hold the same trees at the two sizes. "Client" is the CPU time
of this process and of the gateway, dashboard or mount. Commands run in this process, because their start-up time would
hide the growth. A job whose ratio is too high is repeated, and the attempt with the median ratio counts. The lowest
times would overstate it, because only a short run fits into a fast phase of the machine. The exit code is 1 if a ratio
stays above 12.

A tree of N "levels" is a chain of N directories with 100 files at its end. Ten times as many directories, each ten
times as deep, have 100 times the text in their paths. Jobs that name the full path of each directory therefore use
"levels-above", which varies only the depth: they work on the last directory of the chain, with its 100 files. A mount
looks up the chain beforehand, because that takes one request for each level.
"""

import argparse
import gc
import itertools
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Container, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

from click.testing import CliRunner

from bench.demo import Failure
from bench.harness.s3_client import PAGE_KEYS, BucketClient
from bench.harness.s3_servers import gateway_of
from bench.harness.signals import exit_on_signals
from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.cli.registry import COMMANDS, HIDDEN
from dfs.client import DfsClient
from dfs.client.core import core_of
from dfs.errors import DfsError
from dfs.fsspec import DfsFileSystem
from dfs.net import messages as m
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until
from tests.support.frontends.web import Visitor, running_dashboard

RATIO_MAX: Final = 12
FLOOR_S: Final = 0.02  # a shorter time at N is mostly noise, and counts as this
ATTEMPTS: Final = 5  # the speed of a shared machine varies by more than the margin of a linear job
CONTENT: Final = b"line\n" * 20
FILES, FEW, DEPTH, LINKS = "files", "few-files", "levels", "hard-links"  # FEW is for jobs with a request for each file
ABOVE = "levels-above"

# The commands whose work does not grow with the number of files. `bench scale many_files` measures starts and stops.
INDEPENDENT: Final = {
    *("pwd", "cd", "df", "test", "lock", "erasure", "status", "doctor", "key", "secret", "chaos", "login", "logout"),
    *("config", "completion", "help", "version", "init", "install", "umount"),
    *("serve", "server", "up", "down", "master", "chunk"),
}


@dataclass
class Place:
    """The arguments of one run of a job."""

    cluster: ClusterUnderTest
    client: DfsClient
    front: Any  # what `INTERFACES` has opened
    names: list[str]  # the relative paths of the files in `tree` and `local`
    tree: str  # a directory of the cluster, and a bucket
    local: Path  # the same tree on the local disk; it must not be changed
    new: str  # an unused path in the cluster
    out: Path  # an empty local directory


class Job(NamedTuple):
    """A row of the table. `run` and `prepare` are functions, or command lines with the fields of `Place`."""

    interface: str
    shape: str
    run: str | Callable[[Place], object]
    prepare: str = ""
    title: str = ""


def commands(shape: str, *lines: str, prepare: str = "") -> list[Job]:
    return [Job("dfs", shape, line, prepare, re.sub(r"\{(\w+)\}", lambda it: it[1].upper(), line)) for line in lines]


def calls(
    interface: str, shapes: tuple[str, ...], works: dict[str, Callable[[Place], object]], prepare: str = ""
) -> list[Job]:
    return [Job(interface, shape, work, prepare, title) for shape in shapes for title, work in works.items()]


def run_commands(lines: str, at: Place) -> None:
    for line in filter(None, lines.format_map(vars(at)).split("; ")):
        environ = {"DFS_CONFIG": str(at.cluster.config_path), "DFS_SETTINGS": str(at.cluster.folder / "metadata.json")}
        context = Cli(client=at.client, environ=environ)
        result = CliRunner().invoke(cli, shlex.split(line), obj=context, catch_exceptions=False)
        if result.exit_code:
            raise Failure(f"dfs {line[:100]}: {result.stderr[:300]}")


def append_files(at: Place) -> None:
    run_commands(f"append {' '.join(str(at.local / name) for name in at.names)} {at.new}", at)


def move_files(at: Place) -> None:
    run_commands(f"moveFromLocal {' '.join(map(str, at.out.iterdir()))} {at.new}", at)


def list_bucket(at: Place) -> None:
    with closing(BucketClient(at.front, at.tree[1:])) as bucket:
        query = {"list-type": "2"}
        while b"<IsTruncated>true" in (page := bucket._request("GET", query=urlencode(query)).read()):
            query["start-after"] = re.findall(rb"<Key>(.*?)</Key>", page)[-1].decode()


def delete_objects(at: Place) -> None:
    with closing(BucketClient(at.front, at.new[1:])) as bucket:
        for keys in itertools.batched(at.names, PAGE_KEYS, strict=False):
            bucket._delete(keys)


def put_and_get_objects(at: Place) -> None:
    with closing(BucketClient(at.front, at.new[1:])) as bucket:
        for name in at.names:
            bucket.put(name, memoryview(CONTENT))
            list(bucket.get(name))


def fetch(at: Place, name: str, **query: str) -> Any:
    reply = at.front.get(name, **query)
    assert reply.status == 200, reply.body
    return reply


def browse(at: Place) -> None:
    query: dict[str, str] | None = {}
    while query is not None:
        query = fetch(at, "list", path=f"{at.tree}/flat", **query).json["next"]


def program(line: str) -> Callable[[Place], object]:
    """Return a job that runs a program on the mount."""
    return lambda at: subprocess.run(shlex.split(line.format_map(vars(at))), stdout=subprocess.DEVNULL, check=True)


COPY: Final = "cp -r {tree} {new}"
DELETED: Final = COPY + "; rm -q {new}/flat/*"
SNAPSHOT: Final = COPY + "; snapshot create {new} s; rm -rq {new}/flat"
VERSIONED: Final = "mkdir {new}; versions set {new} --keep 1d; cp -r {tree} {new}/a; rm -rq {new}/a"
TRANSFERS: Final = ("put -r {local} {new}", "get -r {tree} {out}", "sync {local} dfs:{new}", "sync dfs:{tree} {out}")
ALL: Final = (FILES, DEPTH, LINKS)
JOBS: Final = [
    *commands(FILES, "ls -lR {tree}", "tree {tree}", "count {tree}", "explain {tree}"),
    *commands(FILES, "getmerge {tree}/flat {out}/all"),
    *commands(FILES, *(f"{it} {{tree}}/flat/*" for it in ("ls -l", "cat", "head", "tail", "checksum"))),
    *commands(FILES, "get {tree}/flat/* {out}", "ls {tree}/nested/*/*", "s3-check --format lines {local}.keys"),
    *commands(FILES, "sync -n {local} dfs:{tree}", "sync -n --exclude-from {local}.keys {local} dfs:{new}"),
    *(job for it in ALL for job in commands(it, *TRANSFERS, "find {tree}", "du -d 100 {tree}", "fsck {tree}", COPY)),
    *(job for it in ALL for job in commands(it, "du --by-owner {tree}", "find {tree} -user 0 -group 0")),
    *(job for it in ALL for job in commands(it, "rm -r {new}", "mv {new} {new}-moved", prepare=COPY)),
    *commands(FILES, "setrep -R 1 {new}", "quota set {new} --bytes 1T", "snapshot create {new} s", prepare=COPY),
    *commands(FILES, "snapshot diff {new} s", "snapshot du {new}", "snapshot rm {new} s", prepare=SNAPSHOT),
    *(job for it in (FILES, DEPTH) for job in commands(it, "snapshot restore {new} s flat", prepare=SNAPSHOT)),
    *commands(FILES, "versions ls -r {new}", "du --by-owner {new}", prepare=VERSIONED),
    *commands(FILES, "mv {new}/a {new}/b", prepare="mkdir {new}; versions set {new} --keep 1d; cp -r {tree} {new}/a"),
    *commands(FEW, "stat {tree}/flat/*", "getfattr -d {tree}/flat/*", "sync -c {local} dfs:{tree}"),
    *commands(FEW, "chmod -R 700 {new}", "chown -R 1 {new}", "chgrp -R 1 {new}", "find {new} -delete", prepare=COPY),
    *commands(FEW, *(f"{it} {{new}}/flat/*" for it in ("rm", "touch", "truncate -s 1")), prepare=COPY),
    *commands(FEW, "setfattr -n user.a -v b {new}/flat/*", "concat {new}/flat/0 {new}/nested/*/*", prepare=COPY),
    *commands(FEW, *(f"{it} {{tree}}/flat/* {{new}}" for it in ("cp", "ln -s")), prepare="mkdir {new}"),
    *commands(FEW, "rmdir {new}/nested/*", prepare=COPY + "; rm -q {new}/nested/*/*"),
    *commands(FEW, "trash ls {new}", "undelete {new}/flat", "expunge", prepare=DELETED),
    *commands(FILES, "admin export {out}/metadata", "compact {tree}/flat/0"),
    *calls("dfs", (DEPTH,), {"mkdir -p": lambda at: run_commands(f"mkdir -p {at.new}/{at.names[0]}", at)}),
    *calls("dfs", (FEW,), {"append": append_files}),
    *calls("dfs", (FEW,), {"moveFromLocal": move_files}, prepare="mkdir {new}; get {tree}/flat/* {out}"),
    *calls("library", ALL, {
        "put_many": lambda at: at.client.put_many({f"{at.new}/{it}": CONTENT for it in at.names}, parents=True),
        "read_many": lambda at: list(at.client.read_many(f"{at.tree}/{it}" for it in at.names)),
        "walk": lambda at: list(at.client.walk(at.tree)),
    }),
    *calls("library", (FILES,), {
        "watch": lambda at: list(itertools.islice(at.client.watch(at.tree, initial=True), len(at.names))),
    }),
    *calls("library", (LINKS,), {
        "link": lambda at: [at.client.link(f"{at.new}/0", f"{at.new}/{it + 1}") for it in range(len(at.names) - 1)],
    }, prepare="mkdir {new}; touch {new}/0"),
    *calls("fsspec", (FILES, DEPTH), {
        "find": lambda at: at.front.find(at.tree, detail=True),
        "du": lambda at: at.front.du(at.tree),
        "walk": lambda at: list(at.front.walk(at.tree)),
        "glob **": lambda at: at.front.glob(f"{at.tree}/**/1*"),
        "put": lambda at: at.front.put(str(at.local), at.new, recursive=True),
    }),
    *calls("fsspec", (FILES, ABOVE), {"get": lambda at: at.front.get(at.tree, str(at.out), recursive=True)}),
    *calls("fsspec", (FILES,), {"cat */*": lambda at: at.front.cat(f"{at.tree}/nested/*/*")}),
    *calls("mount", (FILES, ABOVE, LINKS), {"find -ls": program("find {front}{tree} -ls")}),
    *calls("mount", (FEW, ABOVE, LINKS), {
        "cp -a to it": program("cp -a {local} {front}{new}"),
        "cp -a from it": program("cp -a {front}{tree} {out}"),
    }),
    *calls("mount", (FEW, ABOVE), {"rm -r": program("rm -r {front}{new}")}, prepare=COPY),
    *calls("s3", ALL, {"ListObjectsV2": list_bucket}),
    *calls("s3", (FILES, DEPTH), {"DeleteObjects": delete_objects}, prepare=COPY),
    *calls("s3", (LINKS,), {"DeleteObjects": delete_objects}, prepare="sync -H {local} dfs:{new}"),
    *calls("s3", (FEW,), {"PutObject, GetObject": put_and_get_objects}, prepare="mkdir {new}"),
    *calls("web", ALL, {"ZIP": lambda at: fetch(at, "archive", path=at.tree)}),
    *calls("web", (FILES,), {"all pages of a directory": browse}),
]  # fmt: skip


@contextmanager
def mounted(cluster: ClusterUnderTest) -> Iterator[Path]:
    (point := cluster.folder / "mount").mkdir()
    command = [sys.executable, "-P", "-m", "dfs", "--config", str(cluster.config_path), "mount", "-f", str(point)]
    environ = {**os.environ, "DFS_KEY_FILE": "", "DFS_SETTINGS": str(cluster.folder / "metadata.json")}
    with subprocess.Popen(command, env=environ, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until(point.is_mount, WAIT_S, "the cluster is mounted")
            yield point
        finally:
            cluster.run_cli("umount", str(point))
            process.terminate()


@contextmanager
def logged_in(cluster: ClusterUnderTest) -> Iterator[Visitor]:
    with running_dashboard(cluster) as dashboard:
        visitor = Visitor(dashboard.url)
        visitor.log_in(code=dashboard.code)
        yield visitor


INTERFACES: Final[dict[str, Callable[[ClusterUnderTest], AbstractContextManager[Any]]]] = {
    "dfs": nullcontext,
    "library": nullcontext,
    "fsspec": lambda cluster: nullcontext(DfsFileSystem(str(cluster.config_path))),
    "mount": mounted,
    "s3": gateway_of,
    "web": logged_in,
}


def own_cpu_s(pid: int) -> float:
    return time.clock_gettime(~pid << 3 | 2)  # the ID that clock_getcpuclockid(3) returns


def cpu_s(pid: int, without: Container[int] = ()) -> float:
    """Return the CPU time of a process and its descendants, except the processes `without` and theirs."""
    total = own_cpu_s(pid)
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):  # the thread or the child has ended
            total += sum(cpu_s(it) for it in map(int, children.read_text().split()) if it not in without)
    return total


class Site:
    """A cluster with a tree of each shape."""

    def __init__(self, cluster: ClusterUnderTest, client: DfsClient, sizes: dict[str, int]) -> None:
        self.cluster, self.client, self.sizes = cluster, client, sizes
        self._numbers = itertools.count()
        self._names = {shape: self._make_tree(shape, size) for shape, size in sizes.items()}
        self._names[ABOVE], self.sizes[ABOVE] = [Path(it).name for it in self._names[DEPTH]], sizes[DEPTH]

    def _make_tree(self, shape: str, size: int) -> list[str]:
        if shape in (FILES, FEW):
            names = [name for it in range(size // 2) for name in (f"flat/{it}", f"nested/{it // 10}/{it}")]
        else:
            names = (
                [f"flat/{'d/' * size}{it}" for it in range(100)]
                if shape == DEPTH
                else [f"flat/{it}" for it in range(size)]
            )
        local = self.cluster.folder / shape
        for name in names:
            (local / name).parent.mkdir(parents=True, exist_ok=True)
            if shape == LINKS and name != names[0]:
                (local / name).hardlink_to(local / names[0])
            else:
                (local / name).write_bytes(CONTENT)
        local.with_suffix(".keys").write_text("".join(f"other/{name}\n" for name in names))
        self.cluster.run_cli("sync", "-aH", str(local), f"dfs:/{shape}", timeout_s=600).check_returncode()
        return names

    def measure(self, job: Job, front: Any, servers: Container[int]) -> tuple[float, float]:
        """Return the CPU seconds of the client, without the processes `servers`, and of the leader."""
        folder, nodes = self.cluster.folder, self.cluster.local.pids()
        shutil.rmtree(out := folder / "out", ignore_errors=True)
        out.mkdir()
        tree, new = job.shape, f"/job-{next(self._numbers)}"
        if job.shape == ABOVE:
            chain = "/d" * self.sizes[ABOVE]
            self.client.make_directory(new + chain, parents=True)
            tree, new = f"{DEPTH}/flat{chain}", f"{new}{chain}/new"
            for path in (tree, Path(new[1:]).parent) if job.interface == "mount" else ():
                (front / path).stat()
        at = Place(self.cluster, self.client, front, self._names[job.shape], f"/{tree}", folder / tree, new, out)
        run_commands(job.prepare, at)
        self._await_sweeps()
        gc.collect()
        before = cpu_s(os.getpid(), servers), own_cpu_s(nodes["m1"])
        run_commands(job.run, at) if isinstance(job.run, str) else job.run(at)
        self._await_sweeps()
        after = cpu_s(os.getpid(), servers), own_cpu_s(nodes["m1"])
        return after[0] - before[0], after[1] - before[1]

    def _await_sweeps(self) -> None:
        """Wait until the leader has recorded the versions of changed directories, so that the right job pays for it."""
        core_of(self.client).ask(m.ListSnapshots("/"), m.ListSnapshotsReply)


def compare(job: Job, sites: list[Site], fronts: list[Any]) -> bool:
    """Print the row of a job, and return whether its ratios are within the limit."""
    attempts: list[list[tuple[float, float, float]]] = []  # each has two times and their ratio, for client and leader
    servers = {pid for site in sites for pid in site.cluster.local.pids().values()}
    for _ in range(ATTEMPTS):
        try:
            times = [site.measure(job, front, servers) for site, front in zip(sites, fronts, strict=True)]
        except (Failure, DfsError, subprocess.CalledProcessError) as error:
            print(f"| {job.interface} | `{job.title}` | {sites[0].sizes[job.shape]} {job.shape} | FAILED: {error!r} |")
            return False
        attempts.append([(small, large, large / max(small, FLOOR_S)) for small, large in zip(*times, strict=True)])
        columns = [sorted(each, key=lambda it: it[2])[(len(each) - 1) // 2] for each in zip(*attempts, strict=True)]
        highest = max(ratio for _, _, ratio in columns)
        if highest <= RATIO_MAX:
            break
    cells = " | ".join(
        f"{small:.3f} | {large:.3f} | {ratio:.1f}{'' if ratio <= RATIO_MAX else ' MISSED'}"
        for small, large, ratio in columns
    )
    print(f"| {job.interface} | `{job.title}` | {sites[0].sizes[job.shape]} {job.shape} | {cells} |", flush=True)
    return bool(highest <= RATIO_MAX)


def unlisted_commands() -> set[str]:
    """Return the commands that are unknown, or that are in both or neither of `JOBS` and `INDEPENDENT`."""
    measured = {job.title.split()[0] if job.interface == "dfs" else job.interface for job in JOBS}
    measured = measured - {"library", "fsspec"} | {
        "watch"
    }  # `dfs watch` never ends; the library's `watch` does its work
    return ({*COMMANDS, *HIDDEN} ^ (measured | INDEPENDENT)) | (measured & INDEPENDENT)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=1000, help="N; jobs with a request for each file get a tenth")
    parser.add_argument("--only", default="", help="a regular expression for the interface, job and unit of a row")
    given = parser.parse_args()
    if unlisted := unlisted_commands():
        raise SystemExit(f"each command must be in either JOBS or INDEPENDENT: {', '.join(sorted(unlisted))}")
    exit_on_signals()
    few = max(2, given.files // 10)
    sizes = {FILES: given.files, FEW: few, DEPTH: min(48, few), LINKS: min(100, few)}
    jobs = [job for job in JOBS if re.search(given.only, f"{job.interface} {job.title} {job.shape}")]
    with ExitStack() as stack:
        sites = []
        for factor in (1, 10):
            cluster = stack.enter_context(ClusterUnderTest(masters=1, chunk_servers=1, settings={"replication": "1"}))
            client = stack.enter_context(cluster.client())
            sites.append(Site(cluster, client, {shape: size * factor for shape, size in sizes.items()}))
        print("| Interface | Job | N | Client at N (s) | At 10 N | Ratio | Leader at N (s) | At 10 N | Ratio |")
        print("| --- | --- | --- |" + " ---: |" * 6)
        verdicts = []
        for interface, group in itertools.groupby(jobs, lambda job: job.interface):
            with ExitStack() as opened:
                fronts = [opened.enter_context(INTERFACES[interface](site.cluster)) for site in sites]
                verdicts += [compare(job, sites, fronts) for job in group]
    if not all(verdicts):
        raise SystemExit(f"{verdicts.count(False)} of {len(verdicts)} jobs failed or have a ratio above {RATIO_MAX}")


if __name__ == "__main__":
    main()
