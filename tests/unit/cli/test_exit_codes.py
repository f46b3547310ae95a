"""Error reporting, exit codes, command lookup and transfer workers."""

import io
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace

import click
import pytest
from click.testing import Result

from dfs.cli import exit_codes, output
from dfs.cli.exit_codes import is_fatal
from dfs.cli.group import cli
from dfs.cli.registry import ADVICE, ALIASES, COMMANDS, NEVER_SUGGESTED
from dfs.config import DEFAULT_CONFIG
from dfs.errors import (
    AuthenticationFailed,
    ConfigError,
    ConnectionFailed,
    DeadlineExceeded,
    DfsError,
    DiskFull,
    InternalError,
    NoQuorum,
    NotFound,
    OutcomeUnknown,
    Overloaded,
)
from dfs.sync.transfer import Transfer
from dfs.sync.workers import Stopped, Workers
from dfs.testing.memory_client import MemoryClient

pytestmark = pytest.mark.long

Run = Callable[..., Result]
ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (NotFound("gone"), 3),
        (DiskFull("full"), 1),
        (NoQuorum("no master leads"), 4),
        (ConnectionFailed("refused"), 4),
        (DeadlineExceeded("too late"), 4),
        (OutcomeUnknown("perhaps"), 4),
        (AuthenticationFailed("wrong secret"), 5),
        (ConfigError("bad key"), 6),
        (InternalError("odd"), 1),
    ],
)
def test_each_error_has_its_exit_code_and_one_line(client: MemoryClient, run: Run, error: DfsError, code: int) -> None:
    client.down = error
    result = run("mkdir", "/x")
    assert result.exit_code == code
    assert result.stderr == f"dfs: mkdir: {error.message}\n"
    assert result.stdout == ""


def test_documented_exit_codes_are_the_ones_in_use() -> None:
    documented = {code for code, _ in exit_codes.EXIT_CODES}
    assert documented == {
        value for name, value in vars(exit_codes).items() if name.startswith("EXIT_") and name != "EXIT_CODES"
    }


def test_manual_covers_every_command_option_alias_and_exit_code() -> None:
    manual = (ROOT / "docs" / "reference" / "cli.md").read_text("utf-8")
    missing = [f"| {code} | {text} |" for code, text in exit_codes.EXIT_CODES if f"| {code} | {text} |" not in manual]
    missing += [name for name in [*ALIASES, "moveFromLocal"] if f"`{name}`" not in manual]
    context = click.Context(cli, info_name="dfs")
    for name in COMMANDS:
        start = manual.find(f"\n### {name}\n")
        section = manual[start : manual.find("\n### ", start + 1)] if start >= 0 else ""
        command = cli.get_command(context, name)
        assert command is not None
        options = [o for p in command.params if isinstance(p, click.Option) and not p.hidden for o in p.opts]
        missing += [f"{name} {option}" for option in ["Usage:", *options] if option not in section]
    assert missing == []


def test_unreachable_cluster_stops_at_the_first_operand(client: MemoryClient, run: Run) -> None:
    client.down = NoQuorum("no master leads")
    result = run("rm", "/a", "/b", "/c")
    assert result.exit_code == 4
    assert len(client.calls) == 1


def test_mixed_failures_exit_with_1(client: MemoryClient, run: Run) -> None:
    client.make_directory("/d")
    assert run("rm", "/no", "/d").exit_code == 1


def test_unexpected_exception_is_reported_as_a_bug(
    client: MemoryClient, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(path: str) -> None:
        raise KeyError("oops")

    monkeypatch.setattr(client, "stat", broken)
    result = run("stat", "/x")
    assert result.exit_code == 1
    assert result.stderr == "dfs: stat: a bug in dfs: KeyError: 'oops'; report it with the output of --debug\n"


@pytest.mark.parametrize("arguments", [["--debug", "stat", "/x"], ["stat", "--debug", "/x"]])
def test_the_traceback_is_shown_only_with_debug(client: MemoryClient, run: Run, arguments: list[str]) -> None:
    client.down = NoQuorum("no master leads")
    assert "Traceback" in run(*arguments).stderr
    assert "Traceback" not in run("stat", "/x").stderr


def test_error_lines_cannot_be_forged_by_names(client: MemoryClient, run: Run) -> None:
    client.faults["/a\nb"] = DiskFull("bad \x1b[2J /a\nb")
    result = run("mkdir", "/a\nb")
    assert result.stderr == "dfs: mkdir: bad \\x1b[2J /a\\nb\n"


def test_option_before_its_command_gets_a_hint(run: Run) -> None:
    result = run("--json", "ls", "/")
    assert result.exit_code == 2
    assert result.stderr == "dfs: --json must come after the command; did you mean dfs ls --json?\n"
    assert "--version" in run("--verison").stderr
    assert "No such option '--nope'" in run("--nope", "ls").stderr


def test_unknown_commands_get_a_suggestion(run: Run) -> None:
    result = run("mkdri", "/x")
    assert result.exit_code == 2
    assert result.stderr == "dfs: unknown command 'mkdri'; did you mean mkdir?\n"
    assert "copyFromLocal" in run("copyfromlocal").stderr
    assert run("xyzzy").stderr == "dfs: unknown command 'xyzzy'; see `dfs --help`\n"
    for word in ("stop", "remove", "erase"):
        assert "did you mean" not in run(word).stderr, "a known word gets advice instead of a suggestion"


def test_bad_options_are_usage_errors_that_point_to_help(run: Run) -> None:
    result = run("ls", "--frob")
    assert result.exit_code == 2
    assert result.stderr.startswith("dfs: ls: ")
    assert result.stderr.endswith("(see `dfs ls --help`)\n")
    assert run("mkdir").exit_code == 2
    assert run("ls", "--timeout", "0").exit_code == 2


def test_leading_dash_and_aliases_resolve_to_the_command(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"x"), "/d/f", parents=True)
    assert run("-ls", "/d").output == "f\n"
    assert run("--timeout", "5", "-ls", "/d").output == "f\n"
    assert run("-mkdir", "-p", "/d/e").exit_code == 0
    assert run("dus", "/d").output == "1  3  /d\n"
    assert run("rmr", "/d").exit_code == 0


@pytest.mark.parametrize("name", [*COMMANDS, *ALIASES, "moveFromLocal"])
def test_every_command_and_alias_has_help(run: Run, name: str) -> None:
    result = run(name, "--help")
    assert result.exit_code == 0
    assert "Usage: dfs" in result.output
    assert run("help", name).exit_code == 0


def test_no_arguments_lists_all_commands(run: Run) -> None:
    result = run()
    assert result.exit_code == 0
    for name, entry in COMMANDS.items():
        assert f"  {name} " in result.output
        assert entry.help[:30] in result.output
    assert run("--version").output.startswith("dfs ")
    assert run("version").output.startswith("dfs ")


def test_interrupt_exits_with_130_and_one_line(client: MemoryClient, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*_arguments: object, **_options: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(client, "put", interrupted)
    result = run("put", "-", "/f", stdin=b"x")
    assert result.exit_code == 130
    assert result.stderr.strip() == "dfs: put: interrupted"


def test_a_closed_pipe_is_silent(client: MemoryClient, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def closed(path: str) -> None:
        raise BrokenPipeError(32, "Broken pipe")

    monkeypatch.setattr(client, "stat", closed)
    monkeypatch.setattr("dfs.cli.group._silence_stdout", lambda: None)
    result = run("stat", "/x")
    assert (result.exit_code, result.stderr) == (141, "")


def python(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    environ = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.run([sys.executable, *arguments], env=environ, capture_output=True, check=False, cwd="/")


def test_process_exits_quietly_on_a_closed_pipe() -> None:
    code = "import sys; from dfs.cli.main import main; sys.argv = ['dfs', '--help']; main()"
    process = subprocess.Popen(
        [sys.executable, "-c", code],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    assert process.stdout is not None
    assert process.stderr is not None
    process.stdout.close()
    errors = process.stderr.read()
    process.stderr.close()
    assert process.wait() == 141
    assert errors == b""


def test_pwd_imports_neither_network_nor_rich() -> None:
    result = python(
        "-c",
        "import sys\n"
        "from dfs.cli.group import cli\n"
        "try:\n    cli.main(['pwd'])\n"
        "except SystemExit:\n    pass\n"
        "heavy = {'asyncio', 'rich', 'msgspec', 'dfs.net.messages', 'dfs.client.filesystem'}\n"
        "print(sorted(heavy & set(sys.modules)))\n",
    )
    assert result.stdout.decode().splitlines() == ["/", "[]"], result.stderr.decode()


# --- transfer workers


@pytest.fixture
def reported() -> Iterator[list[tuple[str, BaseException]]]:
    """Ignores the threads of other tests, which may start and stop concurrently."""
    before = set(threading.enumerate())
    yield []
    left = [thread.name for thread in threading.enumerate() if thread not in before]
    assert not [name for name in left if name.startswith("dfs-worker")], "a worker outlived its run"


@contextmanager
def parallel_transfer(reported: list[tuple[str, BaseException]]) -> Iterator[Transfer]:
    reporter = SimpleNamespace(
        is_fatal=is_fatal, failed=lambda error, label: reported.append((label, error)), working_on=nullcontext
    )
    transfer = Transfer(pytest.fail, reporter)
    with transfer.in_parallel():
        yield transfer


def test_workers_do_every_task_and_report_failures(reported: list[tuple[str, BaseException]]) -> None:
    done: list[int] = []

    def task(number: int) -> None:
        if number % 10 == 0:
            raise DiskFull(str(number))
        done.append(number)

    with parallel_transfer(reported) as transfer:
        for number in range(200):
            transfer.do(f"t{number}", lambda number=number: task(number))  # type: ignore[misc]
    assert len(done) == 180
    assert {label for label, _ in reported} == {f"t{number}" for number in range(0, 200, 10)}


def test_workers_stop_on_a_fatal_error(reported: list[tuple[str, BaseException]]) -> None:
    def fail() -> None:
        raise NoQuorum("no master leads")

    def submit_many() -> None:
        with parallel_transfer(reported) as transfer:
            for _ in range(10_000):
                transfer.do("t", fail)

    with pytest.raises(NoQuorum):
        submit_many()
    assert reported == []


def test_workers_propagate_an_unexpected_exception(reported: list[tuple[str, BaseException]]) -> None:
    def submit_bug() -> None:
        with parallel_transfer(reported) as transfer:
            transfer.do("t", lambda: 1 // 0)

    with pytest.raises(ZeroDivisionError):
        submit_bug()
    assert reported == []


@pytest.mark.parametrize("count", [0, 1, 3])
def test_workers_continue_when_some_threads_fail_to_start(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    start, started, done = threading.Thread.start, [0], list[int]()

    def refused(thread: threading.Thread) -> None:
        if thread.name.startswith("dfs-worker"):
            if started[0] == count:
                raise RuntimeError("can't start new thread")
            started[0] += 1
        start(thread)

    def submit_many() -> None:
        with Workers(count=8) as workers:
            for number in range(100):
                workers.submit(lambda number=number: done.append(number))  # type: ignore[misc]
            workers.finish()

    monkeypatch.setattr(threading.Thread, "start", refused)
    if not count:
        with pytest.raises(Overloaded, match="ulimit -u"):
            submit_many()
        return
    submit_many()
    assert sorted(done) == [*range(100)]


def test_workers_stop_when_failure_reporting_raises() -> None:
    """For example, stderr is closed. Otherwise all workers would exit and `submit` would block forever."""

    def tell(_error: BaseException, _label: str) -> None:
        raise BrokenPipeError

    def fail() -> None:
        raise DiskFull("no room")

    def submit_many() -> None:
        deadline = time.monotonic() + 20
        transfer = Transfer(pytest.fail, SimpleNamespace(is_fatal=is_fatal, failed=tell, working_on=nullcontext))
        with transfer.in_parallel():
            while time.monotonic() < deadline:
                transfer.do("t", fail)

    submitter = ThreadPoolExecutor(1)
    with pytest.raises(BrokenPipeError):
        submitter.submit(submit_many).result(20)
    submitter.shutdown()


def test_interrupted_workers_end_running_transfers(reported: list[tuple[str, BaseException]]) -> None:
    started, ended = threading.Event(), threading.Event()

    def transfer(workers: Workers) -> None:
        started.set()
        try:
            while True:
                workers.check()
        except Stopped:
            ended.set()
            raise

    def interrupt() -> None:
        with Workers(count=1) as workers:
            workers.submit(lambda: transfer(workers))
            assert started.wait(60)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupt()
    assert ended.is_set()
    assert reported == []


@pytest.mark.parametrize(
    ("closed", "arguments"),
    [("<&-", "put - /x"), (">&-", "version"), ("<&- >&-", "version"), ("2>&-", "version --bad")],
)
def test_closed_standard_streams_are_an_error_and_never_a_traceback(
    tmp_path: Path, closed: str, arguments: str
) -> None:
    (tmp_path / "cluster.ini").write_text(DEFAULT_CONFIG.read_text("utf-8"), "utf-8")
    command = f'"{sys.executable}" -m dfs --timeout 0.2 {arguments} {closed}'
    done = subprocess.run(["sh", "-c", command], cwd=tmp_path, env=environ(tmp_path), capture_output=True, check=False)
    assert done.returncode not in (0, 120)
    assert b"Traceback" not in done.stderr
    assert b"a bug" not in done.stderr
    assert done.stderr.count(b"\n") == (0 if "2>" in closed else 1)


def test_library_logs_nothing_unless_logging_is_configured() -> None:
    program = "from dfs.runtime.log import get_logger; get_logger('dfs.client').warning('chunk_not_written')"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True, cwd=ROOT)
    assert (done.stdout, done.stderr) == (b"", b"")


def environ(home: Path) -> dict[str, str]:
    return {**os.environ, "HOME": str(home), "PYTHONPATH": str(ROOT)}


@pytest.mark.parametrize("group", ["admin", "snapshot", "quota", "trash"])
def test_unknown_subcommand_points_to_help(run: Run, group: str) -> None:
    result = run(group, "xyzzy")
    assert (result.exit_code, result.stderr) == (
        2,
        f"dfs: {group}: unknown command 'xyzzy'; see `dfs {group} --help`\n",
    )
    assert run(group, "--frob", "xyzzy").exit_code == 2


def test_similar_subcommand_is_suggested(run: Run) -> None:
    assert run("admin", "decomission", "c1").stderr == (
        "dfs: admin: unknown command 'decomission'; did you mean decommission?\n"
    )


def test_admin_lists_its_subcommands_and_help_explains_each(run: Run) -> None:
    alone = run("admin")
    assert alone.exit_code == 0
    assert "\n  decommission " in alone.output
    assert not alone.stderr
    for words in (("admin", "repack"), ("snapshot", "create"), ("quota", "set"), ("trash", "empty")):
        shown = run("help", *words)
        assert shown.exit_code == 0
        assert shown.output.startswith(f"Usage: dfs {' '.join(words)} [OPTIONS]")
    wrong = run("help", "ls", "x")
    assert (wrong.exit_code, wrong.stderr) == (2, "dfs: help: 'ls' has no subcommands; see `dfs ls --help`\n")
    assert run("help", "trash", "x").exit_code == 2


def test_global_options_may_precede_the_subcommand(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"x"), "/d/f", parents=True)
    assert run("rm", "-q", "/d/f").exit_code == 0
    for line in (
        ["trash"],
        ["trash", "ls"],
        ["trash", "--timeout", "5"],
        ["trash", "--timeout=5", "ls"],
        ["trash", "-h"],
    ):
        assert run(*line).output.endswith("/d/f\n"), line


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("dfs trash ", {"empty", "ls"}),
        ("dfs admin dec", {"decommission"}),
        ("dfs snapshot ", {"create", "diff", "du", "ls", "mirrors", "promote", "pull", "restore", "rm", "schedule"}),
        ("dfs snapshot schedule ", {"ls", "rm", "set"}),
        ("dfs admin maintenance o", {"on", "off"}),
        ("dfs help sn", {"snapshot"}),
        ("dfs help quota s", {"set"}),
        ("dfs help ls x", set()),
    ],
)
def test_subcommands_are_completed(words: str, expected: set[str]) -> None:
    from click.shell_completion import ShellComplete

    from dfs.cli.group import cli

    *args, incomplete = words.split(" ")[1:]
    found = ShellComplete(cli, {}, "dfs", "_DFS_COMPLETE").get_completions(args, incomplete)
    assert {item.value for item in found} == expected


def test_destructive_commands_are_never_suggested(run: Run) -> None:
    """A user who made a typo may run the suggestion."""
    for typed in (
        "dwn",
        "downn",
        "chow",
        "remov",
        "rmm",
        "delet",
        "expung",
        "truncat",
        "trahs",
        "chao",
        "conct",
        "moveFromLocl",
    ):
        hint = run(typed).stderr.partition("; ")[2]
        assert not set(re.findall(r"\w+", hint)) & (NEVER_SUGGESTED | {"concat", "moveFromLocal"}), hint
    assert "did you mean fsck?" in run("fsk").stderr
    assert "did you mean" not in run("quota", "cler").stderr
    assert "did you mean" not in run("admin", "delete-stray").stderr


def test_commands_of_other_tools_get_a_hint(run: Run) -> None:
    for typed, wanted in (
        ("download", "`dfs get"),
        ("restart", "`dfs down NODE && dfs up NODE`"),
        ("logs", "`run_dir`"),
        ("dir", "`dfs ls`"),
        ("stop", "`dfs down`"),
        ("upload", "`dfs put"),
        ("share", "share link"),
        ("distcp", "`dfs sync`"),
        ("getfacl", "chmod"),
        ("restore", "`dfs undelete"),
        ("search", "-name"),
        ("open", "`dfs mount"),
        ("find", "`dfs find -name x`"),
        ("undelete", "`dfs trash`"),
    ):
        refused = run(typed, "x")
        assert refused.exit_code == (3 if typed in COMMANDS else 2)
        assert wanted in refused.stderr
    assert "`dfs trash`" in run("undelete").stderr
    assert not set(ADVICE) & {*COMMANDS, *ALIASES}, "an existing command needs no hint"
    assert "xargs -0 COMMAND" in run("find", "/", "-name", "*.tmp", "-exec").stderr
    assert "-exec is not supported" in run("find", "/", "-exec", "rm", "{}", ";").stderr
    assert "negative line counts are not supported" in run("head", "-n", "-5", "/f").stderr
    assert "\\n" not in run("completion").stderr


def test_h_means_help_unless_the_command_defines_it(run: Run) -> None:
    assert run("-h").output.startswith("Usage: dfs [OPTIONS]")
    assert run("rm", "-h").output.startswith("Usage: dfs rm")
    assert "Usage" not in run("df", "-h").output


@pytest.mark.parametrize(
    "typed", ["hdfs://name:8020/a/b", "hdfs:///a/b", "dfs://a/b", "dfs:///a/b", "dfs:/a/b", "dfs:/a/?", "hdfs://n/a/b/"]
)
def test_url_is_treated_as_its_path(run: Run, client: MemoryClient, typed: str) -> None:
    client.make_directory("/a/b", parents=True)
    assert run("ls", "-d", typed).stdout.rstrip("/\n") == "/a/b"


def test_non_utf8_argument_is_named_in_the_error(
    run: Run, client: MemoryClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "cluster_status", "caf\udce9".encode)
    refused = run("df")
    assert refused.exit_code == 2
    assert "is not UTF-8" in refused.stderr


def test_out_of_range_numbers_are_refused(run: Run) -> None:
    for words in (("expunge", "9" * 25), ("quota", "set", "/", "--names", "9" * 25), ("--timeout", "nan", "ls")):
        assert run(*words).exit_code == 2, words


def test_colours_only_on_terminals_that_allow_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    assert output.coloured("OK", "good") == "OK"
    monkeypatch.setattr(sys, "stdout", Terminal())
    assert output.coloured("OK", "good") == "\x1b[32mOK\x1b[0m"
    assert output.width(output.coloured("OK", "good")) == 2
    monkeypatch.setenv("NO_COLOR", "1")
    assert output.coloured("OK", "good") == "OK"


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True
