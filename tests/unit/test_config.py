"""Tests for parsing cluster.ini and for its error messages."""

import errno
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs import config
from dfs.admin.local.cluster import LocalCluster
from dfs.chunk import daemon as chunk_daemon
from dfs.config import DEFAULT_CONFIG, find_config, load_config, parse_config, parse_duration, parse_size
from dfs.errors import ConfigError
from dfs.master import daemon as master_daemon
from dfs.net import frames, messages
from dfs.rules.addresses import split_address

SOURCE = Path("/etc/dfs/cluster.ini")

DEFAULT = DEFAULT_CONFIG.read_text("utf-8")


def changed(old: str, new: str) -> str:
    assert old in DEFAULT
    return DEFAULT.replace(old, new, 1)


def error_of(text: str) -> str:
    with pytest.raises(ConfigError) as caught:
        parse_config(text, SOURCE)
    return caught.value.message


def test_default_describes_three_masters_and_four_chunk_servers_on_loopback() -> None:
    cluster = parse_config(DEFAULT, SOURCE)
    assert [master.name for master in cluster.masters] == ["m1", "m2", "m3"]
    assert [server.name for server in cluster.chunk_servers] == ["c1", "c2", "c3", "c4"]
    addresses = [node.address for node in cluster.masters] + [node.address for node in cluster.chunk_servers]
    assert all(split_address(address)[0] == "127.0.0.1" for address in addresses)
    assert cluster.warnings == ()


def test_default_file_matches_the_class_defaults() -> None:
    cluster = parse_config(DEFAULT, SOURCE)
    bare = "\n".join(
        line
        for line in DEFAULT.splitlines()
        if line.startswith(("[", "name", "secret_file", "run_dir", "address", "raft_address", "data_dir", "rack"))
    )
    assert parse_config(bare, SOURCE) == cluster


@pytest.mark.parametrize("key", ["hard_mounts", "compliance_consent", "wait_for_chunk_servers"])
def test_a_protection_is_on_unless_the_file_turns_it_off(key: str) -> None:
    assert key not in DEFAULT
    assert getattr(parse_config(DEFAULT, SOURCE), key) is True
    assert getattr(parse_config(changed("name = dfs\n", f"name = dfs\n{key} = no\n"), SOURCE), key) is False


def test_default_rates_apply_per_disk_and_configured_ones_per_server() -> None:
    cluster = parse_config(changed("# balance_rate =", "balance_rate ="), SOURCE)
    assert cluster.unset_rates == {"repair_rate", "scrub_rate"}
    assert [cluster.server_rate("repair_rate", count) >> 20 for count in (0, 1, 6)] == [100, 100, 600]
    assert cluster.server_rate("balance_rate", 6) == cluster.balance_rate == 20 << 20


def test_a_name_may_look_like_a_number() -> None:
    cluster = parse_config(changed("name = dfs", "name = 2.026"), SOURCE)
    assert (cluster.name, cluster.warnings) == ("2.026", ())


def test_relative_paths_start_at_the_files_directory() -> None:
    cluster = parse_config(changed("dfs-data/m1", "/var/lib/dfs/m1"), SOURCE)
    assert cluster.master("m1").data_dir == Path("/var/lib/dfs/m1")
    assert cluster.master("m2").data_dir == Path("/etc/dfs/dfs-data/m2")
    assert cluster.secret_file == Path("/etc/dfs/dfs-data/cluster.secret")


def test_several_data_directories_are_read_from_one_line_or_several() -> None:
    expected = (Path("/disk1/dfs"), Path("/disk2/dfs"))
    for text in ("/disk1/dfs, /disk2/dfs", "\n  /disk1/dfs\n  /disk2/dfs"):
        assert parse_config(changed("dfs-data/c1", text), SOURCE).chunk_server("c1").data_dirs == expected


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("dead_after = 10 s ", "dead_after = 10 ", ("[cluster]", "dead_after", "no unit", "ms s m h d")),
        ("64 MiB ", "64 MB ", ("[cluster]", "chunk_size", "did you mean MiB")),
        ("64 MiB ", "100 KiB ", ("[cluster]", "chunk_size", "multiple of 64 KiB")),
        ("64 MiB ", "1 GiB ", ("[cluster]", "chunk_size", "256 MiB")),
        ("dead_after", "dead_aftr", ("[cluster]", "'dead_aftr'", "did you mean 'dead_after'")),
        ("dfs-data/m2", "file:///srv/m2", ("[master:m2]", "data_dir", "a URI", "plain path")),
        ("dfs-data/m2", "$HOME/m2", ("[master:m2]", "data_dir", "a variable")),
        ("dfs-data/m2", '"/srv/m2', ("[master:m2]", "data_dir", "unmatched quote")),
        ("dfs-data/c1", "/disk1;/disk2", ("[chunk:c1]", "data_dirs", "semicolons", "with commas")),
        ("dfs-data/c1", "[/disk1, /disk2]", ("[chunk:c1]", "data_dirs", "a list")),
        ("[chunk:c1]", "[chnk:c1]", ("[chnk:c1]", "did you mean 'chunk'")),
        ("[chunk:c1]", "[chunk:]", ("[chunk:]", "name")),
        ("[chunk:c1]", "[DEFAULT]", ("[DEFAULT]", "unknown section")),
        ("[cluster]", "[cluster:x]", ("[cluster:x]", "unknown section")),
        ("[master:m2]", "[master:m1]", ("[master:m1]", "twice")),
        ("[chunk:c1]", "[chunk:m1]", ("[chunk:m1]", "already taken by [master:m1]")),
        ("name = dfs", "nam = dfs", ("[cluster]", "did you mean 'name'")),
        ("name = dfs", "", ("[cluster]", "name", "missing")),
        ("name = dfs", "name = a b", ("[cluster]", "name", "letters, digits")),
        ("127.0.0.1:7402", "127.0.0.1:7401", ("[master:m2]", "address", "already taken by [master:m1] address")),
        ("127.0.0.1:7402", "127.0.0.1.:7401", ("[master:m2]", "already taken by [master:m1] address")),
        ("127.0.0.1:7421", "localhost:7411", ("[chunk:c1]", "already taken by [master:m1] raft_address")),
        ("127.0.0.1:7402", "0.0.0.0:7402", ("[master:m2]", "address", "wildcard address")),
        ("dfs-data/c1", "c1\nlisten_address = *:7421", ("[chunk:c1]", "listen_address", "write 0.0.0.0:7421")),
        ("dfs-data/c1", "c1\nmetrics_address = 0.0.0.0:7421", ("metrics_address", "7421 is already taken by address")),
        ("dfs-data/m2", "m2\nlisten_address = [::]:7412", ("[master:m2]", "7412 is already taken by listen_address")),
        ("127.0.0.1:7402", "127.0.0.1", ("[master:m2]", "address", "host:port")),
        ("127.0.0.1:7402", "http://127.0.0.1:7402", ("[master:m2]", "address", "'/'", "host:port only")),
        ("127.0.0.1:7402", "127.0.0.1:7402, 10.0.0.2:7402", ("[master:m2]", "address", "','", "one host:port")),
        ("127.0.0.1:7402", "127.0.0.1:99999", ("[master:m2]", "address", "1 to 65535")),
        ("dfs-data/m2", "dfs-data/c1/../m1", ("[master:m2]", "data_dir", "already taken by [master:m1]")),
        ("dfs-data/c1", "~/c1", ("[chunk:c1]", "data_dirs", "full path")),
        ("dfs-data/c1", "", ("[chunk:c1]", "data_dirs", "1 to 64")),
        ("replication = 3 ", "replication = 0 ", ("[cluster]", "replication", "from 1 to 16")),
        ("replication = 3 ", "replication = drei ", ("[cluster]", "replication", "'drei'")),
        ("replication = 3 ", 'replication = "3 # copies" ', ("[cluster]", "replication", "a # within quotes")),
        ("replication = 3 ", "replication = 3; copies ", ("[cluster]", "replication", "a comment begins with")),
        ("replication = 3 ", "replication = 3 // copies ", ("[cluster]", "replication", "a comment begins with")),
        ("64 MiB ", "64 MiB\n  disk_reserve = 1 GiB ", ("[cluster]", "chunk_size", "an indented line")),
        ("dfs-data/m2", "dfs-data/m2\n  metrics_address = h:1", ("[master:m2]", "data_dir", "an indented line")),
        (
            "disk_reserve = 1 GiB",
            "disk_reserve = 1,5 GiB",
            ("[cluster]", "disk_reserve", "a decimal point, not a comma"),
        ),
        ("fsync = yes", "fsync = maybe", ("[cluster]", "fsync", "'maybe'")),
        ("# replicas_min = 2", "replicas_min = 4", ("[cluster]", "replicas_min", "replication")),
        ("dead_after = 10 s ", "dead_after = 1 s ", ("[cluster]", "dead_after", "heartbeat_interval")),
        ("repair_after = 60 s", "repair_after = 5 s", ("[cluster]", "repair_after", "dead_after")),
        ("timeout_min = 500 ms", "timeout_min = 1 s", ("[cluster]", "election_timeout_max", "election_timeout_min")),
        ("timeout_min = 500 ms", "timeout_min = 1 ms", ("[cluster]", "election_timeout_min", "50 ms")),
        ("client_timeout = 30 s", "client_timeout = 500 ms", ("[cluster]", "client_timeout", "change of leader")),
        ("session_expiry = 1 h", "session_expiry = 20 m", ("[cluster]", "session_expiry", "twice")),
        ("orphan_grace = 24 h", "orphan_grace = 5 m", ("[cluster]", "orphan_grace", "token_lifetime")),
        ("heartbeat_interval = 1 s", "heartbeat_interval = 0 s", ("[cluster]", "heartbeat_interval", "longer")),
        ("trash_keep = 3 d", "trash_keep = 9999 d", ("[cluster]", "trash_keep", "3650 d")),
        ("# scrub_rate = 10 MiB/s", "scrub_rate = 0 B", ("[cluster]", "scrub_rate", "64 KiB", "scrub_period")),
        ("# scrub_rate = 10 MiB/s", "scrub_rate = 10/s", ("[cluster]", "scrub_rate", "no unit")),
        ("# scrub_rate = 10 MiB/s", "scrub_rate = 10", ("[cluster]", "scrub_rate", "no unit")),
        ("scrub_period = 14 d", "scrub_period = 14", ("[cluster]", "scrub_period", "no unit")),
        ("[cluster]", "name = x\n[cluster]", ("line 8", "before any [section]")),
        ("name = dfs", "name = dfs\nname = dfs", ("[cluster]", "name", "twice")),
        ("name = dfs", "name = dfs\nwhat is this", ("cannot read 'what is this';", "key = value")),
    ],
)
def test_error_names_file_section_key_and_remedy(old: str, new: str, words: tuple[str, ...]) -> None:
    message = error_of(changed(old, new))
    assert message.startswith(f"{SOURCE}: ")
    assert "\n" not in message
    for word in words:
        assert word in message


def test_cluster_without_masters_is_refused() -> None:
    assert "no sections [master:NAME]" in error_of("[cluster]\nname=x\nsecret_file=s\nrun_dir=r\n")


def test_unreachable_replicas_min_is_rejected() -> None:
    head, _, _ = DEFAULT.partition("[chunk:c2]")
    assert "can never be reached" in error_of(head.replace("# replicas_min = 2", "replicas_min = 2"))


@pytest.mark.guarantee("Any one machine can fail")
def test_replicas_min_defaults_to_automatic() -> None:
    assert parse_config(DEFAULT, SOURCE).replicas_min == 0
    for text, count in (("0", 0), ("1", 1), ("3", 3)):
        assert parse_config(changed("# replicas_min = 2 ", f"replicas_min = {text} "), SOURCE).replicas_min == count


def test_replicas_min_1_warns_if_two_replicas_are_possible() -> None:
    single = changed("# replicas_min = 2 ", "replicas_min = 1 ")
    (warning,) = parse_config(single, SOURCE).warnings
    assert "only one machine" in warning
    assert "remove the line" in warning
    of_one = single.partition("[chunk:c2]")[0].replace("replication = 3", "replication = 1")
    assert parse_config(of_one, SOURCE).warnings == ()
    assert parse_config(single.replace("replication = 3", "replication = 1"), SOURCE).warnings == ()


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("dfs-data/m2", "/home/$USER/m2", "a variable"),
        ("dfs-data/m2", "/srv/m2 // its disk", "a comment"),
        ("dfs-data/m2", "nas:/srv/m2", "another machine"),
        ("dfs-data/m2", "C:\\dfs\\m2", "a Windows path"),
        ("dfs-data/m2", "/srv/\u200bm2", "invisible"),
        ("dfs-data/c1", "/disk1 /disk2", "several paths"),
        ("dfs-data/c1", "/disk1:/disk2", "several paths"),
        ("dfs-data/c1", "/disk1, \\\n  /disk2", "continued line"),
        ("dfs-data/c1", "/disk*/dfs", "a pattern"),
        ("dfs-data/c1", "/disk{1..2}/dfs", "a pattern"),
        ("dfs-data/c1", "/disk{1,2}/dfs", "a pattern"),
        ("dfs-data/c1", "/disk[1-2]/dfs", "a pattern"),
        ("dfs-data/m2", "/disk1,/disk2", "several paths"),
        ("dfs-data/m2", "<directory>/m2", "a placeholder"),
        ("dfs-data/c1\n", "dfs-data/c1\n  ", "a key on an indented line"),
        ("dfs-data/c1", "\n  - /disk1\n  - /disk2", "a list"),
        ("127.0.0.1:7402", "010.000.000.002:7402", "octal"),
        ("127.0.0.1:7402", "0:7402", "wildcard address"),
        ("127.0.0.1:7402", "[0:0:0:0:0:0:0:0]:7402", "wildcard address"),
        ("disk_reserve = 1 GiB", "disk_reserve = 1.500 GiB", "disk_reserve: 1.500 GiB is 1.5 GiB, not 1500"),
        ("127.0.0.1:7402", "node+2:7402", "'+', which is invalid in a host name"),
    ],
)
def test_suspicious_value_warns_and_its_directory_is_not_created(old: str, new: str, words: str) -> None:
    cluster = parse_config(changed(old, new), SOURCE)
    assert words in cluster.warnings[0]
    cluster.check_folders(cluster.masters[0].data_dir)
    directories = [master.data_dir for master in cluster.masters]
    directories += [directory for server in cluster.chunk_servers for directory in server.data_dirs]
    if "dfs-data" in old:
        with pytest.raises(ConfigError, match=words):
            cluster.check_folders(*directories)


def test_suspicious_directory_is_accepted_once_it_exists(tmp_path: Path) -> None:
    directory = tmp_path / "nas:" / "m2"
    text = changed("dfs-data/m2", "nas:/m2")
    with pytest.raises(ConfigError, match="create the directory yourself"):
        parse_config(text, tmp_path / "cluster.ini").check_folders(directory)
    directory.mkdir(parents=True)
    parse_config(text, tmp_path / "cluster.ini").check_folders(directory)


def test_daemons_and_up_do_not_create_a_suspicious_directory(tmp_path: Path) -> None:
    text = changed("dfs-data/m1", "disk1 /disk2").replace("dfs-data/c1", "disk3:/disk4")
    config = parse_config(text, tmp_path / "cluster.ini")
    for start in (
        lambda: master_daemon.run(config, "m1"),
        lambda: chunk_daemon.run(config, "c1"),
        LocalCluster(config).up,
    ):
        with pytest.raises(ConfigError, match="looks like several paths"):
            start()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("part", ["", "raft/log", "raft/checkpoints"])
def test_master_does_not_treat_an_unreadable_directory_as_empty(
    part: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    master, entries_of = parse_config(DEFAULT, tmp_path / "cluster.ini").masters[0], Path.iterdir
    broken = master.data_dir / part

    def iterdir(directory: Path) -> Iterator[Path]:
        if directory == broken:
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(directory))
        return entries_of(directory)

    monkeypatch.setattr(Path, "iterdir", iterdir)
    with pytest.raises(OSError, match="Input/output error"):
        master_daemon._check_directory(master)


def test_risky_settings_are_accepted_with_warnings() -> None:
    text = changed("fsync = yes", "fsync = no").partition("[chunk:c3]")[0]
    text = text.replace(
        "[master:m3]\naddress = 127.0.0.1:7403\nraft_address = 127.0.0.1:7413\ndata_dir = dfs-data/m3", ""
    )
    cluster = parse_config(text, SOURCE)
    assert len(cluster.warnings) == 3
    for warning, words in zip(cluster.warnings, ("odd number", "only 2 chunk servers", "power failure"), strict=True):
        assert words in warning


@pytest.mark.parametrize(
    ("encoding", "newline"),
    [("utf-8-sig", "\r\n"), ("utf-16", "\r\n"), ("utf-8", "\r"), ("utf-8", "\r\n"), ("utf-16", "\n")],
)
def test_common_encodings_and_line_endings_are_accepted(tmp_path: Path, encoding: str, newline: str) -> None:
    path = tmp_path / "cluster.ini"
    path.write_text(DEFAULT, "utf-8")
    clean = load_config(path)
    path.write_bytes(DEFAULT.replace("\n", newline).encode(encoding))
    assert load_config(path) == clean


def test_boms_and_non_breaking_spaces_are_ignored(tmp_path: Path) -> None:
    path = tmp_path / "cluster.ini"
    path.write_text(DEFAULT, "utf-8")
    clean = load_config(path)
    for text in (
        "\ufeff\ufeff" + DEFAULT,  # saved twice by an editor that prepends a BOM
        DEFAULT.replace("[chunk:c1]", "\ufeff[chunk:c1]"),  # two concatenated files
        DEFAULT.replace(" = ", "\xa0=\xa0").replace(" MiB", "\xa0MiB").replace(" s ", "\u202fs "),
    ):
        path.write_text(text, "utf-8")
        assert load_config(path) == clean


def test_symlinked_file_uses_the_directory_with_the_secret(tmp_path: Path) -> None:
    real, link = tmp_path / "there" / "cluster.ini", tmp_path / "here" / "cluster.ini"
    for directory in (real.parent, link.parent):
        (directory / "dfs-data").mkdir(parents=True)
    real.write_text(DEFAULT, "utf-8")
    link.symlink_to(real)
    assert load_config(link).run_dir == link.parent / "dfs-data/run"
    (real.parent / "dfs-data/cluster.secret").touch()
    assert load_config(link).run_dir == real.parent / "dfs-data/run"
    (link.parent / "dfs-data/cluster.secret").touch()
    assert load_config(link).run_dir == link.parent / "dfs-data/run"


@pytest.mark.parametrize(
    ("data", "words"),
    [("# für uns\n".encode("latin-1"), "save it as UTF-8"), ("[cluster]\n".encode("utf-16-le"), "byte-order mark")],
)
def test_undecodable_file_error_gives_the_cause(tmp_path: Path, data: bytes, words: str) -> None:
    (tmp_path / "cluster.ini").write_bytes(data)
    with pytest.raises(ConfigError, match=words):
        load_config(tmp_path / "cluster.ini")


def test_quotes_around_values_change_nothing() -> None:
    text = DEFAULT
    for value in ("dfs-data/m1", "127.0.0.1:7401", "dfs-data/run", "64 MiB", "yes", "dfs-data/c1"):
        text = text.replace(f"= {value}", f'= "{value}"', 1)
    assert parse_config(text, SOURCE) == parse_config(DEFAULT, SOURCE)
    for disks in ('"/d1", "/d2"', "'/d1, /d2'"):
        assert parse_config(changed("dfs-data/c1", disks), SOURCE).chunk_servers[0].data_dirs == (
            Path("/d1"),
            Path("/d2"),
        )


def test_existing_directory_with_quotes_in_its_name_is_used(tmp_path: Path) -> None:
    odd = tmp_path / '"m1"'
    odd.mkdir()
    assert parse_config(changed("dfs-data/m1", '"m1"'), tmp_path / "cluster.ini").masters[0].data_dir == odd


def test_unknown_keys_and_sections_are_warnings() -> None:
    text = changed("name = dfs\n", "name = dfs\ncompression = zstd\n") + "[gateway:g1]\naddress = 127.0.0.1:7500\n"
    cluster = parse_config(text, SOURCE)
    assert [warning.partition(" is not known")[0] for warning in cluster.warnings] == [
        f"{SOURCE}: the section [gateway:g1]",
        f"{SOURCE}: [cluster] compression",
    ]


@pytest.mark.parametrize(
    ("old", "new", "is_encrypted"),
    [
        ("127.0.0.1:7401", "127.0.0.2:7401", False),
        ("127.0.0.1:7401", "localhost:7401", False),
        ("127.0.0.1:7401", "[::1]:7401", False),
        ("127.0.0.1:7401", "127.0.0.1:7401\nmetrics_address = 0.0.0.0:7431", False),
        ("127.0.0.1:7401", "10.0.0.1:7401", True),
        ("127.0.0.1:7401", "127.0.0.1:7401\nlisten_address = 0.0.0.0:7401", True),
        ("127.0.0.1:7411", "db1:7411", True),
        ("127.0.0.1:7411", "127.0.0.1:7411\nraft_listen_address = [::]:7411", True),
        ("127.0.0.1:7424", "127.2.0.192.pool.example:7424", True),
        ("127.0.0.1:7424", "db4:7424\nlisten_address = 127.0.0.1:7424", True),
    ],
)
def test_encrypt_is_the_default_unless_every_address_is_loopback(old: str, new: str, is_encrypted: bool) -> None:
    text = changed(old, new)
    assert parse_config(text, SOURCE).encrypt is is_encrypted
    assert parse_config(text.replace("[cluster]", "[cluster]\nencrypt = yes"), SOURCE).encrypt
    assert not parse_config(text.replace("[cluster]", "[cluster]\nencrypt = no"), SOURCE).encrypt


@pytest.mark.parametrize("encrypt", ["yes", "no"])
def test_old_clients_is_ignored_with_a_warning_for_yes(encrypt: str) -> None:
    text = changed("name = dfs\n", f"name = dfs\nencrypt = {encrypt}\nold_clients = yes\n")
    (warning,) = parse_config(text, SOURCE).warnings
    assert "old_clients = yes is ignored" in warning
    assert not parse_config(text.replace("old_clients = yes", "old_clients = no"), SOURCE).warnings


def test_unknown_node_error_lists_the_known_names() -> None:
    cluster = parse_config(DEFAULT, SOURCE)
    with pytest.raises(ConfigError, match=r"\[master:m4\]; known names: m1, m2, m3"):
        cluster.master("m4")
    with pytest.raises(ConfigError, match="known names: c1, c2, c3, c4"):
        cluster.chunk_server("m1")


def test_option_overrides_environment_overrides_working_directory(tmp_path: Path) -> None:
    assert find_config(None, {}, tmp_path) is None
    (tmp_path / "cluster.ini").write_text(DEFAULT)
    assert find_config(None, {}, tmp_path) == tmp_path / "cluster.ini"
    assert find_config(None, {"DFS_CONFIG": "other.ini"}, tmp_path) == tmp_path / "other.ini"
    assert find_config("/a/b.ini", {"DFS_CONFIG": "other.ini"}, tmp_path) == Path("/a/b.ini")


def test_inaccessible_working_directory_has_no_config(tmp_path: Path) -> None:
    closed = tmp_path / "closed"
    closed.mkdir()
    (closed / "cluster.ini").write_text(DEFAULT)
    closed.chmod(0)
    was = os.geteuid()
    os.seteuid(was or 65534)
    try:
        assert find_config(None, {}, closed) is None
    finally:
        os.seteuid(was)
        closed.chmod(0o700)


@pytest.mark.parametrize("content", [None, b"\xff\xfe", b"# " + b"x" * config.CONFIG_SIZE_MAX])
def test_file_that_cannot_be_a_configuration_is_refused_by_name(tmp_path: Path, content: bytes | None) -> None:
    path = tmp_path / "cluster.ini"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(ConfigError, match=r"cluster\.ini"):
        load_config(path)


@pytest.mark.parametrize(
    ("text", "size"), [("0 B", 0), ("64KiB", 65536), ("1.5 MiB", 1572864), ("2 GiB", 2**31), ("1 TiB", 2**40)]
)
def test_size_is_a_number_and_a_unit(text: str, size: int) -> None:
    assert parse_size(text) == size


@pytest.mark.parametrize(
    "text", ["", "64", "MiB", "-1 MiB", "0.3 B", "1e3 B", "1 MiB 2", "٣ B", "1" * 20 + " B", "1 s"]
)
def test_size_without_number_or_unit_is_refused(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_size(text)


@pytest.mark.parametrize(
    ("text", "seconds"), [("250 ms", 0.25), ("10s", 10), ("1.5 m", 90), ("2 h", 7200), ("3 d", 259200)]
)
def test_duration_is_a_number_and_a_unit(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["", "10", "s", "-1 s", "10 S s", "10 months", "inf s", "nan s"])
def test_duration_without_number_or_unit_is_refused(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_duration(text)


def test_ipv6_addresses_need_brackets() -> None:
    assert split_address("[::1]:7401") == ("::1", 7401)
    with pytest.raises(ConfigError, match="brackets"):
        split_address("::1:7401")


def test_limits_match_the_wire_protocol() -> None:
    assert config.REPLICATION_MAX == messages.REPLICATION_MAX
    assert config.CHUNK_SIZE_MAX == frames.PAYLOAD_SIZE_MAX


@pytest.mark.parametrize("text", ["10 MiB", "10 MiB/s", "10 MiB / s"])
def test_scrub_rate_accepts_a_rate_or_a_size(text: str) -> None:
    changed = DEFAULT.replace("# scrub_rate = 10 MiB/s ", f"scrub_rate = {text} ")
    assert parse_config(changed, SOURCE).scrub_rate == 10 * 1024 * 1024


@pytest.mark.parametrize("typed", ["Replication", "REPLICATION", "replicaton"])
def test_miscapitalized_or_misspelt_key_is_an_error(typed: str) -> None:
    with pytest.raises(ConfigError, match="did you mean 'replication'"):
        parse_config(DEFAULT.replace("\nreplication", f"\n{typed}", 1), Path("/x/cluster.ini"))


def test_the_search_ends_in_a_directory_that_does_not_respond(tmp_path, monkeypatch):
    has_returned = threading.Event()
    monkeypatch.setattr("dfs.config.SEARCH_TIMEOUT_S", 0.01)
    monkeypatch.setattr("dfs.system.presence.is_file", lambda _path: has_returned.wait(60))
    with pytest.raises(ConfigError, match="does not respond"):
        find_config(None, {}, tmp_path)
    has_returned.set()
