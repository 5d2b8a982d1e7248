"""How a host reports the end of a call. `test_hosts.py` has hosts as processes."""

import pytest

from serfmp.handlers.host import _report


@pytest.mark.parametrize(("given", "code"), [(None, 0), (0, 0), (3, 3), (-1, 255), (256, 1)])
def test_only_an_exit_with_0_or_without_a_code_is_a_success(given, code):
    reported, failure = _report(SystemExit(given))
    assert (reported, bool(failure)) == (code, bool(code))
