"""`dfs serve` with bad options, as PID 1, next to its copy, and grown to three machines as the manual says."""

import configparser
import os
import random
import re
import shutil
import signal
import subprocess
import textwrap
from contextlib import ExitStack
from pathlib import Path

import pytest
from botocore.credentials import Credentials

from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.chaos.namespaces import Namespaces, is_permitted
from tests.support.frontends.certificate import write_certificate
from tests.support.frontends.s3 import error_code
from tests.support.frontends.serve import CHOSEN, running_serve

pytestmark = pytest.mark.full

GUIDE = Path(__file__).parents[3] / "docs/admin/one-machine.md"
OBJECTS = {f"{size}-bytes": random.Random(size).randbytes(size) for size in (10, 100_000, 3_000_000)}

needs_root = pytest.mark.skipif(not is_permitted(), reason="namespaces need root and iproute2")


def store(s3, prefix=""):
    for key, data in OBJECTS.items():
        s3.put_object(Bucket="photos", Key=prefix + key, Body=data)


def stored(s3, prefix=""):
    return {key: s3.get_object(Bucket="photos", Key=prefix + key)["Body"].read() for key in OBJECTS}


def children_of(pid):
    return subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, text=True, check=False).stdout.split()


@needs_root
def test_a_copy_runs_as_pid_1_under_another_host_name_next_to_its_original(tmp_path):
    with running_serve(tmp_path / "original", "--bucket", "photos") as serve, serve.gateway.boto3(CHOSEN) as s3:
        store(s3)
        assert serve.stop(signal.SIGINT if signal.getsignal(signal.SIGINT) != signal.SIG_IGN else signal.SIGTERM) == 0
    subprocess.run("mkdir copy && tar -C original -c . | tar -C copy -x", shell=True, cwd=tmp_path, check=True)

    certificate, key = write_certificate(tmp_path)
    container = ["unshare", "--uts", "--pid", "--mount-proc", "--kill-child", "sh", "-c"]
    container += ['hostname other; sleep 0.1 & exec "$@"', "-"]  # leaves a process for PID 1 to reap
    options = "--certificate", str(certificate), "--private-key", str(key), "--workers", "2"
    other = Credentials("another-id", CHOSEN.secret_key)
    with (
        running_serve(tmp_path / "original", *options[:4]) as original,
        running_serve(tmp_path / "copy", *options, credentials=other, launcher=container) as copy,
        original.gateway.boto3(CHOSEN, verify=str(certificate)) as first,
        copy.gateway.boto3(other, verify=str(certificate)) as second,
        copy.gateway.boto3(CHOSEN, verify=str(certificate)) as old,
    ):
        store(first, "first/")
        store(second, "second/")
        assert stored(first) == stored(second) == stored(first, "first/") == stored(second, "second/") == OBJECTS
        assert error_code(stored, first, "second/") == error_code(stored, second, "first/") == "NoSuchKey"
        assert error_code(old.list_buckets) == "InvalidAccessKeyId"
        (init,) = children_of(copy.process.pid)
        wait_until(lambda: len(children_of(init)) == len(copy.children), WAIT_S, "the orphan is reaped")
        os.kill(int(init), signal.SIGTERM)
        assert copy.process.wait(WAIT_S) == 0
        assert "master_stopped" in copy.log


def steps_of_the_guide(network):
    text = GUIDE.read_text("utf-8").partition("## Grow into")[2]
    text = re.sub(r"10\.0\.0\.(\d)", lambda found: network.address(found[1]), text)
    return [textwrap.dedent(block) for block in re.findall(r"(?s)```\w+\n(.+?) *```", text)]


def merge_into(path, text):
    parser = configparser.ConfigParser()
    parser.read_string(path.read_text("utf-8"))
    parser.read_string(text)
    with path.open("w", encoding="utf-8") as file:
        parser.write(file)


@needs_root
def test_one_machine_grows_to_three_that_survive_the_loss_of_the_first(tmp_path):
    with Namespaces("123") as network, ExitStack() as stack:
        changed_lines, new_sections, commands = steps_of_the_guide(network)
        config = tmp_path / "1/cluster.ini"

        def start(machine, *arguments, name=""):
            arguments += "--bucket", "photos", "--s3-listen", f"{network.address(machine)}:9000"
            directory, launcher = tmp_path / (name or machine), network.network_launcher(machine)
            return stack.enter_context(running_serve(directory, *arguments, launcher=launcher))

        def connect(serve):
            return stack.enter_context(serve.gateway.boto3(CHOSEN))

        first = start("1")
        store(s3 := connect(first))
        assert "http_unencrypted" in first.log
        assert first.stop() == 0
        merge_into(config, changed_lines)
        first = start("1")
        store(s3 := connect(first), "old/")
        merge_into(config, new_sections)
        for machine in "23":
            (tmp_path / machine).mkdir()
            for name in ("cluster.ini", "cluster.secret"):
                shutil.copy(tmp_path / "1" / name, tmp_path / machine)
        second, third = start("2"), start("3")
        second.wait_for("dfs is ready")
        third.wait_for("dfs is ready")
        for command in commands.splitlines():
            done = second.run_cli(*command.split()[1:])
            assert done.returncode == 0, done
        assert "(3.00 live replicas on average)" in done.stdout
        assert "Only one copy" not in second.log

        first.stop(signal.SIGKILL)
        assert second.stop() == 0
        store(s3 := connect(start("2")), "new/")  # it does not wait for the lost machine
        assert stored(s3) == stored(s3, "old/") == stored(s3, "new/") == OBJECTS

        shutil.copytree(tmp_path / "1", tmp_path / "restored")
        refused = start("1", name="restored")
        assert refused.process.wait(WAIT_S) != 0
        assert "--accept-copy" in refused.log
        assert stored(connect(start("1", "--accept-copy", name="restored")), "new/") == OBJECTS


def test_a_missing_node_directory_is_refused_until_the_operator_recovers_it(tmp_path):
    with running_serve(tmp_path / "data", "--bucket", "photos") as serve, serve.gateway.boto3(CHOSEN) as s3:
        store(s3)
        assert serve.run_cli("admin", "backup").returncode == 0
        serve.stop()

    def refusal_without(node):
        shutil.copytree(tmp_path / "data", tmp_path / node, ignore=shutil.ignore_patterns(node))
        with running_serve(tmp_path / node) as refused:
            assert refused.process.wait(WAIT_S) != 0
            return refused

    subprocess.run(refusal_without("c1").log.split("`")[-2], shell=True, check=True)
    with running_serve(tmp_path / "c1") as serve, serve.gateway.boto3(CHOSEN) as s3:
        store(s3, "new/")
        assert stored(s3, "new/") == OBJECTS

    refused = refusal_without("m1")
    steps = refused.run_cli("admin", "recover").stdout
    assert "# start `dfs serve`" in steps
    assert refused.run_cli(*re.search(r"(?m)^ +dfs (admin restore .*)", steps)[1].split()).returncode == 0
    with running_serve(tmp_path / "m1") as serve, serve.gateway.boto3(CHOSEN) as s3:
        assert "`dfs key enable s3-admin`" in serve.log.partition("dfs is ready")[2]
        assert serve.run_cli("key", "enable", "s3-admin").returncode == 0
        headers = serve.gateway.signed_headers(CHOSEN, "GET", "/", b"")
        wait_until(lambda: serve.gateway.send("GET", "/", b"", headers)[0] == 200, WAIT_S, "the key is enabled")
        assert stored(s3) == OBJECTS
        serve.stop()
    assert "found no dashboard" in serve.run_cli("web", "--link").stderr


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("--bucket", "No_Bucket"), "--bucket 'No_Bucket' is invalid"),
        (("--web-listen", "7480"), "--web-listen: "),
        (("--web-url", "foo"), "URL must be like"),
        (("--cors", "no origin"), "dfs s3 exited with status"),
    ],
)
def test_a_bad_option_ends_the_start(tmp_path, arguments, text):
    with running_serve(tmp_path / "data", *arguments, credentials=None) as serve:
        assert serve.process.wait(WAIT_S) != 0
        assert text in serve.log.splitlines()[-1]
