"""The commands of the README, the tutorial and the task pages work, and print what the pages show."""

import pytest

from tests.support.manual.pages import PAGES
from tests.support.manual.shell import Unavailable, run_page
from tests.support.tiers import sampled

pytestmark = pytest.mark.long

NEEDS_OTHER_MACHINES = {"kubernetes", "kubernetes-volumes"}  # `make kubernetes` tests these procedures


@pytest.mark.no_pauses(reason="the pages show the output of a healthy cluster")
@pytest.mark.parametrize("topic", sampled(sorted(PAGES.keys() - NEEDS_OTHER_MACHINES), ["readme", "tutorial"]))
def test_examples_print_what_the_page_shows(topic, tmp_path_factory):
    try:
        results = run_page(topic, tmp_path_factory.mktemp("page"))
    except Unavailable as error:
        pytest.skip(str(error))
    assert results, "the page has no console block"
    mismatches = [str(result) for result in results if not result.is_as_shown]
    assert not mismatches, "".join(mismatches)
