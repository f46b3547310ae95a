"""Prints the test modules that have a skipped test in a JUnit report, for .ci/test-as-user."""

import sys
from xml.etree import ElementTree as ET

from tests.support.durations import module_of

if __name__ == "__main__":
    print(*sorted({module_of(case) for case in ET.parse(sys.argv[1]).iterfind(".//testcase[skipped]")}))
