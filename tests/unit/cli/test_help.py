"""`dfs help`: the overview, summaries, examples, topics, and the messages that cite topics."""

import ast
import contextlib
import os
import pty
import re
import shlex
import subprocess
import sys
import termios
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import click
import pytest
from click.shell_completion import ShellComplete
from click.testing import CliRunner, Result

from dfs.cli.context import Cli
from dfs.cli.group import cli, is_command
from dfs.cli.manual.examples import EXAMPLES, examples_of, topics_of
from dfs.cli.manual.render import render
from dfs.cli.manual.search import load_documents, search
from dfs.cli.manual.topics import LISTINGS, PAGE_KEY, TASK_PARTS, Topic, all_keywords, all_topics, anchor
from dfs.cli.registry import COMMANDS, HIDDEN

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[3]
TOPICS = all_topics()


def run(*arguments: str) -> Result:
    return CliRunner().invoke(cli, arguments, obj=Cli())


def on_terminal(*arguments: str, **environ: str) -> str:
    """Return the output of dfs on a terminal of 24 lines and 80 columns, whose pager marks each line."""
    controller, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (24, 80))
    environ = {"PATH": os.environ["PATH"], "TERM": "xterm", "PAGER": "sed s/^/paged:/", **environ}
    line, shown = [sys.executable, "-m", "dfs", *arguments], b""
    with subprocess.Popen(line, stdin=terminal, stdout=terminal, env=environ, cwd=ROOT) as process:
        os.close(terminal)
        with os.fdopen(controller, "rb", buffering=0) as screen, contextlib.suppress(OSError):  # EIO at the end
            while piece := screen.read(4096):
                shown += piece
    assert process.returncode == 0
    return shown.decode().replace("\r\n", "\n")


def walk(name: str, command: click.Command) -> Iterator[tuple[str, click.Command]]:
    yield name, command
    for word, subcommand in getattr(command, "commands", {}).items():
        yield from walk(f"{name} {word}", subcommand)


EVERY_COMMAND = dict(pair for name in COMMANDS | HIDDEN for pair in walk(name, cli.get_command(None, name)))


# --- commands


@pytest.mark.parametrize("arguments", [(), ("help",), ("--help",)])
def test_overview_fits_a_terminal_and_a_pipe_gets_all_commands(arguments):
    shown = on_terminal(*arguments)
    assert len(shown.splitlines()) < 24
    assert max(map(len, shown.splitlines())) <= 80
    assert "dfs help topics" in shown
    assert "dfs help --all" in shown
    named = {name for row in re.findall(r"^  (\w+(?:, \w+)+)  ", shown, re.MULTILINE) for name in row.split(", ")}
    assert {"mkdir", "cd", "pwd", "ls", "tree", "put", "get", "append", "rm", "rmdir", "up"} <= named <= set(COMMANDS)
    assert re.findall(r"^  ([a-z][\w-]*)  ", run(*arguments).stdout, re.MULTILINE) == list(COMMANDS)


def test_only_help_all_regroups_the_commands():
    released = ["Options", "Browse", "Read and write", "Manage files", "Cluster", "Settings and help", "Exit codes"]
    assert re.findall(r"^(\w.*):$", run("--help").stdout, re.MULTILINE) == released
    assert "\nSnapshots and trash:\n" in run("help", "--all").stdout


def test_help_all_lists_everything_on_a_terminal():
    shown = on_terminal("help", "--all")
    assert not [name for name in (*COMMANDS, "--config", "130", "undo") if f"paged:  {name} " not in shown]


@pytest.mark.parametrize("name", [name for name in EVERY_COMMAND if " " in name])
def test_summary_of_a_subcommand_is_a_whole_sentence(name):
    *group, word = name.split()
    listing = run("help", *group).stdout.partition("\nCommands:")[2]
    summary = re.search(rf"\n  {word}  +(.+(?:\n   .+)*)", listing)[1]
    assert re.search(r"[^.]\.$", summary)
    assert "".join(EVERY_COMMAND[name].help.split()).startswith("".join(summary.split()))


def parse(arguments: list[str]) -> str:
    """Parse a command line without running it, and return the name of its command."""
    context, names = click.Context(cli, obj=Cli(), **cli.context_settings), []  # click caches the help option
    while True:
        name, command, arguments = context.command.resolve_command(context, arguments)
        names.append(name)
        if not isinstance(command, click.Group):
            with command.make_context(name, arguments, context):
                return " ".join(names)
        context = click.Context(command, context, name)


@pytest.mark.parametrize("name", EVERY_COMMAND)
def test_help_has_valid_examples_and_names_a_topic(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for file in ("ada.key", "site-a.key", "s3.crt", "s3.key", "metadata.jsonl", "settings.json"):
        Path(file).touch()
    Path("chaos-report").mkdir()
    shown, parsed = run(*name.split(), "--help").stdout, []
    for purpose, line in examples_of(name).items():
        assert f"\n  # {purpose}\n  {line}\n" in shown
        assert max(len(purpose) + 4, len(line) + 2) <= 80
        parsed += [parse(shlex.split(call)) for call in re.findall(r"\bdfs ([^|&)]+)", line)]
    assert any(f"{found} ".startswith(f"{name} ") for found in parsed), "add one to dfs/cli/manual/examples.py"
    assert topics_of(name)
    for topic in topics_of(name):
        assert topic in TOPICS or topic in LISTINGS
        assert f"`dfs help {topic}`" in shown


@pytest.mark.parametrize("name", ["down", "admin recover"])
def test_command_that_needs_linux_is_refused_elsewhere_but_has_help(name, monkeypatch):
    monkeypatch.setattr("dfs.cli.registry.IS_LINUX", False)
    refused = run(*name.split())
    assert refused.exit_code == 1
    assert refused.stderr.startswith(f"dfs: {name}: this command needs Linux")
    assert run(*name.split(), "--help").exit_code == 0


def test_every_example_belongs_to_a_command():
    assert set(EXAMPLES) <= set(EVERY_COMMAND)


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("ll --help", 0, "dfs ls -lht"),
        ("help mount", 0, "Usage: dfs mount"),
        ("help mirror", 0, "Usage: dfs snapshot pull"),
        ("help mirror", 0, "alias of `dfs sync`"),
        ("mirror --help", 0, "Usage: dfs sync"),
        ("help docs/admin/recovery.md", 0, "\nRestore deleted files\n"),
        ("help recovery one-disk", 0, "Replace a disk\n---"),
        ("recover", 2, "`dfs admin recover`"),
        ("pull", 2, "`dfs snapshot pull`"),
        ("backup", 2, "`dfs snapshot pull`"),
        ("backup", 2, "`dfs help backup`"),
        ("upgrade", 2, "`dfs help upgrade`"),
        ("admin add-server", 2, "[chunk:NAME]"),
        ("admin drain c1", 2, "`dfs admin decommission NAME`"),
        ("snapshot schedule xyzzy", 2, "`dfs snapshot schedule --help`"),
        ("admin settings apply", 2, "`dfs admin settings apply --help`"),
        ("help trash ls x", 2, "`dfs trash ls --help`"),
        ("help mount it", 0, "Best matches:"),
        ("help key got stolen", 0, "  dfs help users replace-or-revoke-a-key\n"),
        ("help what does sync --delete do", 0, "  dfs help files delete-files-that-the-source-no-longer-has\n"),
        ("help --delete removed my files", 0, "Best matches:"),
        ("help --al", 2, "`dfs help --help`"),
        ("help bakup", 2, "did you mean backup"),
        ("help bakup xyzzy", 2, "'bakup xyzzy'; see `dfs help topics`"),
        ("help 'bakup xyzzy'", 2, "'bakup xyzzy'; see `dfs help topics`"),
        ("help admin decomission", 2, "did you mean decommission"),
        ("help md5sum", 2, "`dfs checksum FILE`"),
        ("help create a directory", 0, "Best matches:\n  dfs help mkdir  # Create directories.\n"),
        ("help uninstall", 0, "Uninstall\n---"),
        ("help 'replace a disk'", 0, "Replace a disk\n---"),
        ("help yesterday", 0, "version of a file\n---"),
        ('help "restore yesterday\'s version"', 0, "version of a file\n---"),
        ("help back up the site", 0, "whole cluster\n---"),
        ("help add a node", 0, "Add a server\n---"),
        ("help add a user", 0, "a directory\n---"),
        ("help replace a failed disk", 0, "Replace a disk\n---"),
        ("help disk full", 0, "full cluster\n---"),
        ("help degraded", 0, "Best matches:\n  dfs help monitor fix-a-cluster-that-is-not-healthy\n"),
        ("help proxy", 0, "match:\n  dfs help connect reach-a-private-cluster-through-ssh\n  dfs help dashboard "),
        ("help stop a server", 0, "without downtime\n---"),
        ("help uninstall dfs", 0, "  dfs help upgrade uninstall\n"),
        ("help not healthy", 0, "not healthy\n---"),
        ("help find the space", 0, "uses the space\n---"),
        ("help upgrade a mount", 0, "Upgrade a mount\n---"),
        ("help kill master", 0, "Kill a master\n---"),
        ("help hanging", 0, "outage\n---"),
        ("help disk", 0, "  dfs help servers replace-a-disk\n"),
        ("help back up my cluster", 0, "  dfs help backup back-up-the-whole-cluster\n"),
        ("help topics", 0, "`dfs help replace a disk`"),
        ("help servers", 0, ":\n  Add a server\n  Replace a disk\n"),
        ("help ls xyzzy", 2, "has no subcommands"),
        ("help recovery xyzzy", 2, "has no section 'xyzzy'"),
        ("help ../README", 2, "`dfs help topics`"),
        ("help '*'", 2, "`dfs help topics`"),
        ("help ''", 2, "`dfs help topics`"),
    ],
)
def test_guess_leads_to_the_right_help(line, code, text):
    result = run(*shlex.split(line))
    assert result.exit_code == code
    assert text in (result.stderr if code else result.stdout)


# --- search

# A query, and a command or section that must be among the first three results. Written by a model.
QUERIES = {
    "backup to usb drive": "backup back-up-the-whole-cluster",
    "bandwidth limit": "reference/configuration rates-and-disks",
    "change directory": "cd",
    "change password": "users replace-or-revoke-a-key",
    "change replication factor": "setrep",
    "check for corruption": "fsck",
    "compare two snapshots": "undo see-what-has-changed",
    "concatenate files": "concat",
    "copy between two clusters": "backup mirror-to-a-second-site",
    "count files": "count",
    "create an empty file": "touch",
    "delete a folder": "rm",
    "disk is broken": "servers replace-a-disk",
    "encryption": "security encrypt-network-traffic-with-tls",
    "environment variables": "reference/configuration environment",
    "exit codes": "reference/cli exit-codes",
    "file checksum": "checksum",
    "file permissions": "files change-permissions-and-owners",
    "firewall ports": "cluster network",
    "grafana": "monitor set-up-prometheus-and-alerts",
    "hard link": "ln",
    "How do I copy a file?": "files copy-move-and-delete-files",
    "how much space is left?": "df",
    "I overwrote my spreadsheet by accident": "undo undo-an-overwrite",
    "last lines of a file": "tail",
    "make a folder": "mkdir",
    "map a network drive": "exports share-a-directory-over-smb",
    "metadata.json": "files change-your-settings",
    "move a directory": "mv",
    "new directory": "mkdir",
    "presigned link": "s3-web upload-with-a-presigned-url",
    "print a file": "cat",
    "read only key": "users add-her-to-projects",
    "rebalance": "space balance-the-servers",
    "recover deleted file": "recovery restore-deleted-files",
    "remove empty directories": "rmdir",
    "rename a file": "mv",
    "restart a master": "servers restart-without-downtime",
    "revoke access": "users replace-or-revoke-a-key",
    "samba": "exports share-a-directory-over-smb",
    "scheduled backups": "backup schedule-snapshots",
    "search for a file": "find",
    "see the logs": "monitor read-the-logs",
    "server won't start": "monitor fix-a-cluster-that-is-not-healthy",
    "set a quota": "quota set",
    "share a file with someone": "dashboard share-a-file-or-directory",
    "show current directory": "pwd",
    "snapshot schedules": "backup schedule-snapshots",
    "tab completion": "files change-your-settings",
    "undo an overwrite": "undo",
    "unmount the cluster": "mounting unmount",
    "upload a folder": "put",
    "use with pandas": "python pandas",
    "verify checksums": "fsck",
}


@pytest.mark.parametrize(("query", "answer"), QUERIES.items())
def test_search_ranks_the_answer_near_the_top(query, answer):
    assert answer in [result.arguments for result in search(query.split())[:3]]


def test_every_task_has_keywords_and_every_keyword_has_a_place():
    places = {("commands", name) for name in EVERY_COMMAND} | {(name, PAGE_KEY) for name in TOPICS}
    sections = {(name, anchor(it.heading)) for name, topic in TOPICS.items() for it in topic.sections()[1:]}
    tasks = {(name, key) for name, key in sections if TOPICS[name].part in TASK_PARTS and name != "tutorial"}
    assert not tasks - set(all_keywords()), "add these to dfs/cli/manual/keywords.toml"
    assert not set(all_keywords()) - places - sections


def test_search_covers_every_command_and_page_and_help_shows_each_result():
    results = {document.result.arguments for document in load_documents()}
    assert {*EVERY_COMMAND, *TOPICS} - set(HIDDEN) <= results
    for name, section in (arguments.split() for arguments in results - {*EVERY_COMMAND, *TOPICS}):
        assert not section.startswith("-")
        assert TOPICS[name].search([section]), (name, section)


# --- topics


def test_every_page_is_a_listed_topic_that_nothing_shadows():
    assert {topic.path for topic in TOPICS.values()} == set(ROOT.glob("docs/**/*.md")) - {ROOT / "docs/README.md"}
    assert not [name for name in TOPICS if is_command(name) or name in LISTINGS]
    listed = "".join(word for name in LISTINGS for word in run("help", name).stdout.split())
    assert not [name for name, topic in TOPICS.items() if name + topic.title().replace(" ", "") not in listed]


@pytest.mark.parametrize("name", TOPICS)
def test_topic_keeps_its_code_and_its_words(name):
    shown, source = run("help", name).stdout, TOPICS[name].text()
    assert "\x1b" not in shown
    for block in re.findall(r"^```\w*\n(.*?)^```$", source, re.MULTILINE | re.DOTALL):
        assert f"\n{block}" in shown
    visible = re.sub(r"!\[[^\]]*\]\(.*?\)|\]\(.*?\)|<!--.*?-->|```\w+|&\w+;", " ", source, flags=re.DOTALL)
    assert not set(re.findall("[A-Za-z]+", visible)) - set(re.findall("[A-Za-z]+", shown))


@pytest.mark.parametrize(
    ("markdown", "text"),
    [
        ("See [undo](../guide/undo.md).", "See undo (`dfs help undo`)."),
        ("[Locks](../reference/mount.md#locks)", "Locks (`dfs help reference/mount locks`)"),
        ("[Disk](#one-disk)", "Disk (`dfs help recovery one-disk`)"),
        ("[It](../../LICENSE)", "It (LICENSE in the source tree)"),
        ("[It](https://example.org/a#b)", "It (https://example.org/a#b)"),
        ("**Before you remove it**, run `dfs ls -l /photos`.", "Before you remove it, run\n`dfs ls -l /photos`."),
        ("2. Run:\n   ```sh\n   cat <<E\n   E\n   ```\n3. Wait.", "2. Run:\n\ncat <<E\nE\n\n3. Wait."),
        ("|A|B|\n|-|-|\n|one|two|", "A    B\n---  ---\none  two"),
        (f"|A|B|\n|-|-|\n|one|{'x' * 30} {'y' * 30}|", f"A: one\n  B: {'x' * 30}\n    {'y' * 30}"),
    ],
)
def test_markdown_is_rendered_for_a_terminal(markdown, text):
    assert click.unstyle(render(markdown, TOPICS["recovery"], 40)) == text


def test_words_select_sections(tmp_path):
    add, remove = "## Add a disk\n```sh\n# a comment\n```\n### Large disks\n", "## Remove a disk\n"
    topic = Topic("page", "", tmp_path / "page.md")
    topic.path.write_text(f"# About disks\n{add}{remove}## Other\n")
    for words, texts in {"disk": [add, remove], "add-a-disk": [add], "Disk rem": [remove], "comment": []}.items():
        assert [section.text for section in topic.search(words.split())] == texts


def test_only_long_text_is_paged():
    assert "paged:Restore deleted files\n" in on_terminal("help", "recovery")
    assert "paged:" not in on_terminal("help", "recovery", LINES="5000")


def test_topic_is_printed_without_a_pager_or_colours():
    assert "\nRestore deleted files\n" in on_terminal("help", "recovery", PAGER="", PATH="/nonexistent", NO_COLOR="1")


def test_topics_and_sections_are_completed():
    complete = ShellComplete(cli, {}, "dfs", "_DFS_COMPLETE").get_completions
    assert [item.value for item in complete(["help"], "und")] == ["undelete", "undo"]
    assert "replace-a-lost-master" in [item.value for item in complete(["help", "recovery"], "rep")]


# --- messages


@cache
def messages() -> str:
    """Return the help, the shipped configuration, and the string literals of dfs that may cite the manual."""
    texts = [(ROOT / name).read_text("utf-8") for name in ("cluster.ini", "deploy/alert-rules.yml")]
    texts += [command.help for command in EVERY_COMMAND.values()]
    for path in ROOT.glob("dfs/**/*.py"):
        if re.search("docs/|dfs help", source := path.read_text("utf-8")):
            nodes = list(ast.walk(ast.parse(source)))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            texts += [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    return "\n".join(texts)


def test_no_message_names_a_file_under_docs():
    assert not re.findall(r".*docs/[\w/-]+\.md", messages())


def test_cited_topics_and_sections_exist():
    cited = set(re.findall(r"(?:'([^'\n]+)' in `?)?dfs help((?: [a-z][\w/-]*)+)", messages()))
    assert ("", " servers replace-a-disk") in cited
    for heading, words in cited:
        result = run("help", *words.split())
        assert result.exit_code == 0, result.stderr
        assert not heading or heading in result.stdout.splitlines(), words
