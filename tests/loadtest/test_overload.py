"""A small form of `make overload`."""

import pytest

from kvorum.base.runtime.fd_limits import raise_fd_limit
from loadtest.harness.launcher import Kind
from loadtest.overload.loads import ARRIVALS, LOADS, mix
from loadtest.overload.run import Settings, run_arrivals, run_load

CASES = {"no quorum": (LOADS["no-quorum"], False), "puts": (LOADS["puts"], True), "mix": (mix(2), True)}


@pytest.mark.full
@pytest.mark.timed
@pytest.mark.parametrize(("load", "through_proxy"), CASES.values(), ids=CASES)
def test_servers_keep_their_limits_and_serve_the_quiet_client(load, through_proxy, has_go_modules):
    if not has_go_modules:
        pytest.skip("the load needs Go and its modules")
    raise_fd_limit()
    small = load._replace(parts=tuple(part.scaled(0.5, 0.3) for part in load.parts))
    result = run_load(small, Settings(Kind.KVORUM, through_proxy, member_mib=512, proxy_mib=256))
    assert not result.violations
    assert result.peak_mib("member") > 80 and result.numbers["completed" if load.has_quorum else "failed"]


@pytest.mark.full
@pytest.mark.timed
def test_proxy_keeps_its_limit_while_lists_arrive_faster_than_it_serves_them(has_go_modules):
    if not has_go_modules:
        pytest.skip("the load needs Go and its modules")
    result = run_arrivals(ARRIVALS["list-rate"], Settings(Kind.KVORUM, True, member_mib=512, proxy_mib=256), 2)
    assert result.numbers["completed"] and result.numbers["failed"]
    assert 0 < result.peak_mib("proxy") <= 256 and result.peak_mib("member") <= 512
