"""No interface reports an unreachable entry as absent, or a partial listing as complete.

Each call of tests/support/outages/calls.py runs once without a fault, and then with an outage at each of its requests.
"""

import pickle
import re

import pytest

from dfs import errors
from dfs.cli.registry import COMMANDS
from dfs.s3.operations import OPERATIONS
from tests.support import tiers
from tests.support.outages.calls import CALLS, IRRELEVANT, NEEDS_SECRET
from tests.support.outages.faults import Fault, Span, all_faults, sampled_faults
from tests.support.outages.world import OUTAGES, running_world

pytestmark = [pytest.mark.long, pytest.mark.guarantee("An outage never looks like missing data")]

KEY_CALLS = [name for name in CALLS if not NEEDS_SECRET.search(name)]
SLOW = re.compile(r"--verify|sync --delete -")  # variants of other calls, which CI leaves out
DIFFERS_WITH_KEY = re.compile(r"versions|undelete|mkdir|dfs ls|snapshot ls|fs.glob|/api/(list|archive)")


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with running_world(tmp_path_factory.mktemp("outages")) as world:
        yield world


def check(world, name, faults_of):
    """A failed call may have done a part of its work, but nothing that the call without a fault does not do."""
    call = CALLS[name]
    call.reset(world)
    before = call.state(world)
    with world.injector.injecting() as requests:
        expected = call.run(world)
    after, error_count = call.state(world), 0
    for fault in faults_of(requests):
        call.reset(world)
        where = f"{fault} among {requests}"
        try:
            with world.injector.injecting(fault):
                answer = call.run(world)
        except OUTAGES:
            error_count += 1
            state = call.state(world)
            for path in before | after:
                assert state.get(path, "absent") in (before.get(path, "absent"), after.get(path, "absent")), where
        else:
            assert (answer, call.state(world)) == (expected, after), where
    assert error_count
    world.purge_trash()


@pytest.mark.parametrize("name", tiers.sampled(CALLS, [name for name in CALLS if not SLOW.search(name)]))
def test_a_call_returns_the_whole_answer_or_an_error(world, name):
    check(world, name, sampled_faults)


@pytest.mark.parametrize("name", tiers.sampled(KEY_CALLS, list(filter(DIFFERS_WITH_KEY.search, KEY_CALLS))))
def test_a_call_with_a_key_returns_the_whole_answer_or_an_error(world, name):
    with world.using_key():
        check(world, name, sampled_faults)


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", [name for name in CALLS if not SLOW.search(name)])
def test_no_kind_of_outage_changes_an_answer(world, name):
    step = 5 if name.startswith("mirror") else 1  # a pull is slow; this step takes turns with the four errors
    check(world, name, lambda requests: all_faults(requests)[::step])


@pytest.mark.parametrize("interface", IRRELEVANT)
def test_every_public_name_is_in_a_call_or_listed_as_irrelevant(world, interface):
    if interface == "dfs":
        names = {name for name, it in COMMANDS.items() if it.section in ("Browse", "Read and write", "Manage files")}
    elif interface == "s3":
        names = {operation.name for operation in OPERATIONS if operation.method in ("GET", "HEAD")}
    elif interface == "web":
        names = {path for method, path in world.routes() if method == "GET"}
    else:
        kind = type(eval(interface, {"c": world.client, "fs": world.fs}))
        names = {name for name in dir(kind) if not name.startswith("_")}
    pattern = re.compile(rf"(?:^| ){re.escape(interface)}[ .]([\w/]+)")
    covered = {found for name in CALLS for found in pattern.findall(name)}
    assert names - covered == names & set(IRRELEVANT[interface].split())


def test_fsspec_still_omits_what_is_absent(world):
    fs, reported = world.fs, []
    assert [*fs.walk("/t/missing"), *fs.walk("/t/missing", on_error=reported.append)] == []
    assert [type(error) for error in reported] == [errors.NotFound]
    assert fs.cat(["/t/a", "/t/a/below", "/t/d", "/t/missing"], on_error="omit") == {"/t/a": b"1"}
    with pytest.raises(KeyError):
        del fs.get_mapper("/t")["missing"]
    fs.get_mapper("/t/missing").clear()


def test_fsspec_does_not_omit_a_file_whose_chunk_has_no_replica(world):
    with world.injector.injecting(Fault(1, Span.CHUNK_READS, errors.ChunkNotFound)):
        with pytest.raises(errors.ChunkNotFound):
            world.fs.cat(["/t/big"], on_error="omit")
        returned = world.fs.get_mapper("/t").getitems(["big"], on_error="return")
    assert isinstance(returned["big"], errors.ChunkNotFound)


def test_a_pickled_mapper_raises_outages_too(world):
    mapper = pickle.loads(pickle.dumps(world.fs.get_mapper("/t")))
    with world.injector.injecting(Fault(0, Span.REST, errors.NoQuorum)), pytest.raises(errors.NoQuorum):
        del mapper["missing"]
