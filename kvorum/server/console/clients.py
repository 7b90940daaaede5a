"""The query of the console's Clients page."""

from typing import Final

from kvorum.base.wire.exchange import Request
from kvorum.pb.clients_pb2 import ClientQuery
from kvorum.server.clients.merge import ORDERS

BAD_QUERY: Final = f"sort must be one of {', '.join(ORDERS)}, and each lease a decimal ID other than 0"
ROWS: Final = 100


def parse_query(request: Request) -> ClientQuery:
    """With `address`, it also requests the details. `lease` may be repeated, and refers to `keyspace`.

    Without a lease, an empty `keyspace` selects all.
    """
    sort, user, key, server, address, keyspace = (
        request.query.get(name, [""])[0] for name in ("sort", "user", "key", "server", "address", "keyspace")
    )
    leases = [int(lease) for lease in request.query.get("lease", ())]
    if (sort and sort not in ORDERS) or not all(leases):
        raise ValueError(BAD_QUERY)
    query = ClientQuery(order=sort.upper() or None, user=user, watched_key=key.encode() or None, more_leases=leases[1:])
    query.server, query.address, query.details, query.limit = server, address, bool(address), ROWS + len(leases)
    if leases:
        query.lease = leases[0]
    if leases or keyspace:
        query.keyspace = keyspace
    return query
