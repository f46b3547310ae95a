"""A machine that fails partially causes no error and is named, and a cluster that is merely busy raises no alarm."""

import pytest

from tests.support.partial.faults import FAULTS, NON_FAULTS
from tests.support.partial.rows import NAMING_S, ROWS, run_row
from tests.support.partial.site import Site, obstacle
from tests.support.tiers import sampled

pytestmark = [pytest.mark.long, pytest.mark.no_pauses(reason="a paused daemon would be a second fault")]
IN_CI = [("disk-hangs", "leader"), ("only-raft-port", "leader")]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    if reason := obstacle():
        pytest.skip(reason)
    with Site(tmp_path_factory.mktemp("site")) as started:
        yield started


@pytest.mark.parametrize(("name", "role"), sampled([row for row in ROWS if row[0] in FAULTS], IN_CI))
def test_fault_causes_no_error_is_named_and_heals(site, name, role):
    result = run_row(site, name, role, seconds=0 if (name, role) in IN_CI else NAMING_S)
    assert not result.problems, result.text()


@pytest.mark.full
@pytest.mark.parametrize(("name", "role"), [row for row in ROWS if row[0] in NON_FAULTS])
def test_busy_cluster_has_no_election_and_no_lasting_suspect(site, name, role):
    result = run_row(site, name, role)
    assert not result.problems, result.text()
