"""A revision with very many events is delivered over many short iterations."""

from kvorum.node.links.events import decode_request, encode_marker, encode_revision
from kvorum.node.links.watches import Create, encode_create
from kvorum.node.watch.large import SLICE_EVENTS
from kvorum.node.watch.registry import Registry


def test_large_revision_is_delivered_in_slices_before_later_revisions():
    requests, sent = [], []
    registry = Registry(requests.append)
    registry.add_front(1, lambda: True, sent.append)
    for number in range(21):
        registry.on_watches(1, encode_create(Create(number + 1, b"%06d" % number, b"\0", 0, 0)), 0)
    registry.run_once(0)
    registry.on_events(encode_marker(decode_request(requests[0]).request_id, 1, -1), 0)
    count = 10 * SLICE_EVENTS
    registry.on_events(encode_revision(2, [(True, b"%06d" % n, b"<gone>", None) for n in range(count)], False), 0)
    registry.on_events(encode_revision(3, [(False, b"z", b"<later>", None)], False), 0)
    iterations = 0
    while registry.run_once(0):
        iterations += 1
        assert (registry.revision, registry.pending_events) == (1, count)
    assert iterations >= 10 + 21
    before, _, after = b"".join(sent).partition(b"<later>")
    assert (before.count(b"<gone>"), after) == (sum(count - number for number in range(21)), b"")
    assert (registry.revision, registry.pending_events, registry.has_backlog) == (3, 0, False)
