"""The states of connected clients' certificates."""

import pytest

from kvorum.base.wire.peer import ExpiringClients, Peer

END = 1_900_000_000


@pytest.mark.parametrize(
    ("lifetime_s", "proxy", "states"),
    [(86400, "", ["", "expiring", "expired"]), (86399, "", ["", "", "expired_short_lived"]), (86400, "p", [""] * 3)],
)
def test_connection_changes_state_in_the_last_tenth_and_at_the_expiry(lifetime_s, proxy, states):
    def state(left_s):
        return "".join(name for name, peers in clients.by_state(END - left_s).items() if peers)

    clients = ExpiringClients()
    clients.add(peer := Peer("a", expires_s=END, lifetime_s=lifetime_s, proxy_name=proxy, is_grpc=True))
    assert [state(left_s) for left_s in (8641, 8639, -1)] == states
    clients.remove(peer)
    assert not state(-2)
