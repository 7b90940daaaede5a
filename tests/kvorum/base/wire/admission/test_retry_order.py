"""A queue of reads whose clients time out and retry, in steps of one served read."""

import pytest

from kvorum.base.wire.admission.retry_order import RetryQueue

TIMEOUT = 100


def serve_all(impatient, patient=0):
    """Each client needs one read, which takes five steps to reach it. Returns when each one has succeeded."""
    queue, succeeded_at, retries = RetryQueue(), {}, {}

    def send(client, now):
        deadline = now + TIMEOUT if client < impatient else float("inf")
        queue.append((client, deadline))
        retries.setdefault(deadline, []).append(client)

    for client in range(impatient + patient):
        send(client, 0)
    for now in range(3 * (impatient + patient)):
        for client in retries.pop(now, ()):
            if client not in succeeded_at:
                send(client, now)
        while queue and queue[0][1] <= now:
            queue.drop_oldest()
        if queue:
            client, deadline = queue.take()
            if now + 5 < deadline:
                succeeded_at[client] = now
    return succeeded_at


@pytest.mark.parametrize("clients", [150, 800, 2000])
def test_all_clients_succeed_with_little_wasted_work(clients):
    succeeded_at = serve_all(clients)
    assert len(succeeded_at) == clients
    assert max(succeeded_at.values()) < 1.25 * clients


def test_client_without_a_timeout_waits_little_longer_than_the_others_timeout():
    assert serve_all(2000, patient=1)[2000] < 2 * TIMEOUT


def test_one_abandoned_read_reorders_only_a_few():
    queue = RetryQueue(range(100))
    queue.drop_oldest()
    assert [queue.take() for _ in range(7)] == [99, 98, 97, 96, 1, 2, 3]


def test_past_overload_does_not_reorder_later_reads():
    queue = RetryQueue(range(100))
    while len(queue) > 1:
        queue.drop_oldest()
    queue.take()
    queue.extend(range(10))
    assert [queue.take() for _ in range(10)] == list(range(10))
