"""The verb `admin`: masters, tails, packed files, upgrades. Those about chunk servers are in admin_servers.py."""

from __future__ import annotations

import contextlib
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO, Final, cast

import click
from msgspec.structs import asdict

from dfs.cli import output
from dfs.cli.cluster.admin_report import admin_report
from dfs.cli.cluster.admin_servers import SERVER_VERBS
from dfs.cli.context import Cli
from dfs.cli.exit_codes import EXIT_FAILED, LocalError, exit_code_of
from dfs.cli.group import Subverbs, Verb, json_option, pass_cli
from dfs.cli.operands import REMOTE
from dfs.cli.transfer.targets import check_target, is_stdout
from dfs.client.admin import MasterAnswer
from dfs.client.local_files import is_special, local_error, replacing
from dfs.clock import Deadline
from dfs.config import MasterConfig, load_config
from dfs.errors import ConfigError, DfsError, InvalidArgument, ProtocolError, Unsupported, VersionMismatch
from dfs.net.messages import FinishUpgradeReply

DATA_DIR: Final = click.Path(file_okay=False, path_type=Path)
OF_FOLDER: Final = "Not of the leader: of a master that does not run, from its data_dir."
EXPORT_MODE: Final = 0o600  # it tells all names, and who may read them is for its owner to say
UPGRADE_WAIT_S: Final = 30.0  # for every master to have it on its disk, unless --timeout says otherwise
NO_WAY_BACK: Final = "after that older programs refuse to start: no node can be rolled back"


@click.group("admin", cls=Subverbs, aliases={"tail": "seal"})
def admin_verb() -> None:
    """Look after the cluster: masters (leader, checkpoints, export), chunk servers (drain, balance), packed files."""


for _verb in (*SERVER_VERBS, admin_report):
    admin_verb.add_command(_verb)


@admin_verb.command("seal", cls=Verb)
@click.argument("path", type=REMOTE, metavar="FILE")
@click.option("--discard", is_flag=True, help="End it without the records that no server has any more.")
@click.option("--give-up", "gives_up", is_flag=True, hidden=True, help="Another word for --discard.")
@click.option("--force", "is_forced", is_flag=True, help="With --discard: also what silent servers may have.")
@json_option
@pass_cli
def admin_seal(cli: Cli, path: str, discard: bool, gives_up: bool, is_forced: bool, as_json: bool) -> None:
    """Seal the open tail of FILE now: what was appended lately becomes an ordinary part of it.

    Masters do that by themselves. Only when no server of its chain has the tail any more (their disks are gone; an
    export was imported long after) it stays open, and FILE takes no appends. After an import all other servers are
    searched for it first. --discard then ends it: FILE ends where it was sealed last, and records that were
    acknowledged after that are lost; appenders that were at work begin as new ones. It is refused while a server of the
    chain does not answer. --force then ends FILE with what a copied disk has of the tail, if one has any.
    """
    discard = discard or gives_up
    if is_forced and not discard:
        raise click.UsageError("--force goes with --discard")
    path = cli.resolve(path)
    reply = cli.client.servers.end_tail(path, gives_up=discard, is_forced=is_forced)
    shown, chain = output.display(path), ", ".join(reply.servers)
    if as_json:
        output.print_json({"path": path, **asdict(reply)})
    elif reply.outcome == "none":
        output.line(f"{shown} has no open tail: all that was appended is sealed")
    elif reply.outcome == "sealed":
        output.line(f"{shown}: sealed {output.size_text(reply.length)} of {chain}")
    else:
        known = output.size_text(reply.reported_length) if reply.reported_length else "an unknown number of bytes"
        output.line(f"{shown}: gave up {known} that were appended on {chain}; it ends where it was sealed last")


@admin_verb.command("repack", cls=Verb)
@click.argument("path", type=REMOTE, metavar="DIRECTORY")
@json_option
@pass_cli
def admin_repack(cli: Cli, path: str, as_json: bool) -> None:
    """Store the small files of half-empty shared chunks below DIRECTORY anew.

    Files that `put -r` packed together share chunks, and a chunk takes space until its last file is gone. Content,
    times and replication stay; a file that somebody changes meanwhile is left alone. May be interrupted and run again.
    """
    report = cli.client.repack(cli.resolve(path))
    if as_json:
        output.print_json(output.fields(report, "file_count size chunk_count conflict_count"))
    elif not report.chunk_count:
        output.line("nothing to do: no chunk is half empty")
    else:
        moved = f"{output.count_text(report.file_count, 'file')} ({output.size_text(report.size)})"
        left = f"; {report.conflict_count} changed meanwhile and were left" if report.conflict_count else ""
        output.line(f"moved {moved} out of {output.count_text(report.chunk_count, 'half-empty chunk')}{left}")


@admin_verb.command("masters", cls=Verb)
@json_option
@pass_cli
def admin_masters(cli: Cli, as_json: bool) -> None:
    """Show each master: its role, how far it is behind the leader, its last checkpoint; exit code 1: one is silent."""
    nodes = _nodes(cli)
    answers = sorted(cli.client.admin.masters(), key=lambda answer: (_name(answer, nodes), answer.address))
    lead = max((a.status.commit for a in answers if a.status is not None and a.status.role == "leader"), default=None)
    found = [_master_json(answer, nodes, lead) for answer in answers]
    errors = [answer.error for answer in answers if answer.error is not None]
    if as_json:
        output.print_json(found)
    else:
        header = ("NAME", "ROLE", "TERM", "COMMIT", "APPLIED", "LAG", "LEADER", "CHECKPOINT", "AGE", "SIZE", "UP")
        rows = [(*header, "ADDRESS", "RAFT ADDRESS"), *map(_master_row, found)]
        output.lines(output.table(rows, right=(2, 3, 4, 5, 7, 8, 9, 10)))
        for error in errors:
            click.echo(f"dfs: admin masters: {output.escape_controls(error.message)}", err=True)
    if errors and len(errors) == len(answers):
        if hint := cli.way_to_own_cluster():
            click.echo(f"dfs: admin masters: {hint}", err=True)
        raise click.exceptions.Exit(exit_code_of(errors[0]))
    if lead is None or errors:
        raise click.exceptions.Exit(EXIT_FAILED)


def _nodes(cli: Cli) -> dict[str, MasterConfig]:
    """Return the sections of masters by client address, as far as a cluster.ini tells them."""
    path = cli.find_config()
    return {} if path is None else {master.address: master for master in load_config(path).masters}


def _name(answer: MasterAnswer, nodes: dict[str, MasterConfig]) -> str:
    node = nodes.get(answer.address)
    return answer.name or (node.name if node is not None else answer.address)


def _master_json(answer: MasterAnswer, nodes: dict[str, MasterConfig], lead: int | None) -> dict[str, Any]:
    status, node = answer.status, nodes.get(answer.address)
    where = {"address": answer.address, "raft_address": None if node is None else node.raft_address}
    if status is None:
        assert answer.error is not None, "a master answers or fails"
        return {"name": _name(answer, nodes), "role": "silent", **where, "error": answer.error.message}
    checkpoint = {
        "index": status.checkpoint_index,
        "size": status.checkpoint_size,
        "age_s": round(status.checkpoint_age_s, 3),
    }
    return {
        **where,
        **output.fields(status, "name role term commit applied version level"),
        "lag": None if lead is None else max(0, lead - status.applied),
        "leader": status.leader or None,
        "stale_s": None if status.stale_s < 0 else round(status.stale_s, 3),
        "checkpoint": checkpoint if status.checkpoint_index else None,
        "uptime_s": round(status.uptime_s, 3),
    }


def _master_row(known: dict[str, Any]) -> tuple[str, ...]:
    """Return the line of the table for what JSON tells of a master."""
    where = known["address"], known["raft_address"] or "-"
    if known["role"] == "silent":
        return known["name"], "silent", *["-"] * 9, *where
    checkpoint, kept = known["checkpoint"], ("none", "-", "-")
    if checkpoint is not None:
        age, size = output.duration_text(checkpoint["age_s"]), output.human_size(checkpoint["size"])
        kept = str(checkpoint["index"]), age, size
    numbers = ("-" if known[key] is None else str(known[key]) for key in ("term", "commit", "applied", "lag"))
    leader, uptime = known["leader"] or "nobody", output.duration_text(known["uptime_s"])
    return known["name"], known["role"], *numbers, leader, *kept, uptime, *where


@admin_verb.command("transfer-leader", cls=Verb)
@click.argument("name", required=False)
@json_option
@pass_cli
def admin_transfer_leader(cli: Cli, name: str | None, as_json: bool) -> None:
    """Hand the leadership over to the master NAME, or to the one that is most caught up.

    Do it before the leader's machine is restarted: calls pause for some milliseconds, not for an election. It works
    from anywhere, and ends when the new leader answers.
    """
    done = cli.client.admin.transfer_leadership(name)
    if as_json:
        output.print_json({"old_leader": done.old, "leader": done.new, "duration_s": round(done.duration_s, 4)})
    elif done.old == done.new:
        output.line(f"{done.new} leads already")
    else:
        output.line(f"{done.new} leads instead of {done.old}, after {done.duration_s * 1000:.0f} ms")


@admin_verb.command("checkpoint", cls=Verb)
@click.argument("name", required=False)
@click.option("--all", "is_all", is_flag=True, help="Every master, one after another.")
@json_option
@pass_cli
def admin_checkpoint(cli: Cli, name: str | None, is_all: bool, as_json: bool) -> None:
    """Let the master NAME (the leader without one) write a checkpoint now, and wait for its end.

    Masters do this by themselves now and then; a fresh checkpoint makes the next start quicker.
    """
    if name is not None and is_all:
        raise click.UsageError("give a NAME or --all, not both")
    nodes, failures = _nodes(cli), cli.failures()
    written: list[dict[str, Any]] = []
    masters = {_name(answer, nodes): answer for answer in cli.client.admin.masters()}
    for master in sorted(masters) if is_all else [_chosen(masters, name)]:
        with failures.catch():
            checkpoint = cli.client.admin.write_checkpoint(masters[master].address)
            duration_s = round(checkpoint.duration_s, 3)
            written.append({"master": master, **output.fields(checkpoint, "index size"), "duration_s": duration_s})
            if not as_json:
                size, duration = output.size_text(checkpoint.size), output.duration_text(checkpoint.duration_s)
                output.line(f"{master}: checkpoint {checkpoint.index}, {size}, after {duration}")
    if as_json:
        output.print_json(written)
    failures.finish()


def _chosen(masters: dict[str, MasterAnswer], name: str | None) -> str:
    """Return the name of the master that is meant: the leader when none is given."""
    if name is None:
        leaders = [known for known, one in masters.items() if one.status is not None and one.status.role == "leader"]
        if not leaders:
            raise InvalidArgument("no master leads at this moment: say which one by its NAME, or --all")
        return max(leaders, key=lambda known: masters[known].rank)
    if name not in masters:
        raise InvalidArgument(f"there is no master {name!r}; there are {', '.join(sorted(masters))}")
    return name


@admin_verb.command("export", cls=Verb)
@click.argument("file", required=False, default="-", type=click.Path(dir_okay=False))
@click.option("-f", "--force", is_flag=True, help="Replace FILE.")
@click.option("--folder", "data_dir", type=DATA_DIR, metavar="DATA_DIR", help=OF_FOLDER)
@pass_cli
def admin_export(cli: Cli, file: str, force: bool, data_dir: Path | None) -> None:
    """Write the masters' whole state of one instant to FILE (- or nothing: stdout) as JSON lines.

    Names, extents, the chunk map, servers, trash and sessions: all but the bytes of chunks. The last line has counts
    and a checksum of the others. The leader goes on working meanwhile.
    """
    from dfs.master.export import export_lines
    from dfs.master.raft_state import MasterState
    from dfs.raft.checkpoint import read_pieces, verify_checkpoint
    from dfs.raft.folder import read_folder

    file = "-" if is_stdout(file) else file
    if file != "-":
        check_target(cli, Path(file))
    is_file = file != "-" and not is_special(Path(file))
    if is_file and not force and Path(file).exists():
        raise LocalError(f"{file!r} exists; add -f to replace it")
    with contextlib.ExitStack() as stack:
        if data_dir is None:
            folder = Path(file).parent if is_file else None
            try:
                fetched = stack.enter_context(tempfile.TemporaryFile(dir=folder))  # without a name: nothing stays of it
            except OSError as error:
                raise local_error(error, "make", file) from None
            cli.client.admin.fetch_state(cast(BinaryIO, fetched))
            fetched.flush()
            index = verify_checkpoint(_rewound_path(fetched.fileno())).index
            pieces = read_pieces(_rewound_path(fetched.fileno()))
        else:
            state = MasterState()
            index = read_folder(data_dir, state).index
            pieces = state.dump()
        count = size = 0
        target = stack.enter_context(_export_target(file))
        for line in export_lines(pieces, cluster=cli.access()[0].cluster, log_index=index):
            count, size = count + 1, size + target.write(line)
    if file != "-":
        records, name = output.count_text(count - 2, "record"), output.display(file)
        output.line(f"exported {records} of log index {index} to {name} ({output.size_text(size)})")


def _rewound_path(fd: int) -> Path:
    """Return a path that opens an unnamed file at its start."""
    os.lseek(fd, 0, os.SEEK_SET)  # on macOS, opening /dev/fd/N duplicates the descriptor and shares its offset
    path = Path(f"/proc/self/fd/{fd}")
    return path if path.exists() else Path(f"/dev/fd/{fd}")


@contextlib.contextmanager
def _export_target(file: str) -> Iterator[BinaryIO]:
    """Yield stdout, or a file that appears under its name when all is written."""
    if file == "-":
        sys.stdout.flush()
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
        return
    with replacing(Path(file), EXPORT_MODE) as stream:
        yield stream


@admin_verb.command("import", cls=Verb)
@click.argument("file", type=click.Path(dir_okay=False))
@click.option("--name", "names", multiple=True, metavar="NAME", help="Only this master's (repeatable; else all).")
@pass_cli
def admin_import(cli: Cli, file: str, names: tuple[str, ...]) -> None:
    """Put the exported state FILE into the empty data directories of masters that do not run.

    Every master of the cluster must get the same FILE before any of them is started: on one machine that is one call,
    on many machines one call on each with its --name. Nothing is written unless FILE is whole and sound and every
    data directory is empty.
    """
    from dfs.master.export import check_empty, install, load_export

    config = cli.cluster_config()
    if not config.masters:
        raise ConfigError(f"{config.source} has no [master:NAME] section")
    masters = [config.master(name) for name in names] or list(config.masters)
    for master in masters:
        config.check_folders(master.data_dir)
        check_empty(master.data_dir, master.name)
    try:
        with Path(file).open("rb") as source:
            state = load_export(source, file)
    except OSError as error:
        if isinstance(error, DfsError):
            raise
        raise local_error(error, "read", file) from None
    for master in masters:
        size = install(state, master.data_dir, master.name)
        output.line(f"{master.name}: {output.size_text(size)} in {output.display(str(master.data_dir))}")
    others = [master.name for master in config.masters if master not in masters]
    if others:
        output.line(f"import the same file for {', '.join(others)}, too, before any master is started")
    else:
        output.line("start the masters: `dfs up`, or `dfs master --name NAME` on each machine")


@admin_verb.command("finish-upgrade", cls=Verb)
@click.option("--plan", "is_plan", is_flag=True, help="Only tell who is missing, and what would be done.")
@json_option
@pass_cli
def admin_finish_upgrade(cli: Cli, is_plan: bool, as_json: bool) -> None:
    """Let the cluster use what is new, once all masters and chunk servers run the new program.

    Until then nothing is written that the older program cannot read, so each node can be rolled back. After it older
    programs refuse to start: there is no way back. Nothing is done while a node is missing: one that runs an older
    program, or was not heard. Exit code 1: some are missing.
    """
    admin = cli.client.admin
    try:
        reply = before = admin.finish_upgrade(is_plan=True)
        if not is_plan and not _is_finished(before):
            if not as_json and not before.missing:
                output.line(f"raising the cluster from level {before.level} to {before.newest}; {NO_WAY_BACK}")
            deadline = Deadline.after(cli.timeout_s or UPGRADE_WAIT_S)
            reply = admin.finish_upgrade()
            while reply.level >= reply.newest and reply.missing and not deadline.has_passed:
                reply = admin.finish_upgrade()  # which waits a little
    except VersionMismatch:
        raise
    except (Unsupported, ProtocolError) as error:
        raise Unsupported(
            "the leader runs an older program, which cannot finish an upgrade: upgrade every master first (`dfs doctor`"
            f" names the older ones); it said: {error.message}"
        ) from None
    if as_json:
        output.print_json({**asdict(reply), "is_finished": _is_finished(reply), "is_plan": is_plan})
    else:
        output.lines(_upgrade_lines(before, reply, is_plan=is_plan))
    if not _is_finished(reply) and (reply.missing or not is_plan):
        raise click.exceptions.Exit(EXIT_FAILED)


def _is_finished(reply: FinishUpgradeReply) -> bool:
    return reply.level >= reply.newest and not reply.missing


def _upgrade_lines(before: FinishUpgradeReply, reply: FinishUpgradeReply, *, is_plan: bool) -> Iterator[str]:
    if reply.level > before.level:
        yield f"the cluster is at level {reply.level} now"
    if _is_finished(before):
        yield f"nothing is to be done: the cluster is at level {reply.level}, the newest that its programs know"
    elif _is_finished(reply):
        yield "the upgrade is finished"
    elif reply.level >= reply.newest:
        names = output.display(", ".join(reply.missing))
        yield f"the upgrade is not finished yet: level {reply.level} is not known to be on the disk of {names}"
        yield (
            "start what does not run with the new program, never with an older one: that would wait for the others in"
            " vain; then `dfs admin finish-upgrade` again, which goes on from here"
        )
    elif reply.missing:
        count = output.count_text(len(reply.missing), "node")
        yield f"the upgrade cannot be finished yet: {count} missing (older program, or not heard)"
        yield from (f"  {output.display(name)}" for name in reply.missing)
        yield (
            "upgrade and start them, then try again; `dfs admin remove NAME` forgets a chunk server that is gone for"
            " good"
        )
    elif is_plan:
        levels = f"from level {reply.level} to {reply.newest}"
        yield f"all nodes can follow: `dfs admin finish-upgrade` raises the cluster {levels}; {NO_WAY_BACK}"
    else:
        yield "the upgrade is not finished, though no node is missing: try again, and look with `dfs doctor`"
