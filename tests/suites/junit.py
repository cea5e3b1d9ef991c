"""Prints a "pass|fail|skip<TAB>test" line for each test of a JUnit XML report."""

import sys
from xml.etree import ElementTree


def result(case: ElementTree.Element) -> str:
    """Returns the outcome of one `testcase` element."""
    if case.find("failure") is not None or case.find("error") is not None:
        return "fail"
    return "pass" if case.find("skipped") is None else "skip"


def main() -> None:
    """Reads the report that the first argument names."""
    for case in ElementTree.parse(sys.argv[1]).iter("testcase"):
        name = " ".join(f"{case.get('classname', '')} {case.get('name')}".split())
        # Ginkgo reports the setup of a suite as a test, which passes even if all tests are skipped.
        if not (name.endswith("Suite]") and result(case) == "pass"):
            print(f"{result(case)}\t{name}")


if __name__ == "__main__":
    main()
