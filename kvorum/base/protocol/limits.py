"""Limits that members, proxies and tools share."""

from typing import Final

MAX_NAME_BYTES: Final = 4096
"""User name limit, because every request carries the name. In a named keyspace it also applies to roles."""

DEFAULT_MAX_REQUEST_BYTES: Final = 3 << 19

PROPOSAL_OVERHEAD_BYTES: Final = 18
"""The overhead of etcd's internal request, which counts toward the size limit (P3)."""

# The next three decide the outcome of logged requests, so a change needs a capability.
MAX_KEYSPACES: Final = 16_384
MAX_USERS_BYTES: Final = 16 << 20
"""Per named keyspace. As in etcd, NOSPACE does not restrict users."""
AUTH_OBJECT_BYTES: Final = 512
"""What each user and role counts toward that besides its row: an allowance for its objects in memory."""

MAX_PATH_BYTES: Final = 4096

V2_FORM_FACTOR: Final = 6
"""A form may be this many times --max-request-bytes: it holds a value and a previous one, and an escape has 3 bytes."""

V2_LISTING_ADVICE: Final = "list it in parts"
"""Ends the error of a v2 listing that is too large. `kvorumctl migrate` recognizes it."""

V2_ANY_STATE_HEADER: Final = "X-Kvorum-Any-State"
"""With the value "true", a member serves v2 keys although its default keyspace is not active. For copying them."""

V2_PROXY_HEADER: Final = "X-Kvorum-V2-Proxy"
"""Tells a member that the connection's certificate is a v2 proxy's, and does not identify the request's client."""

MAX_QUOTA_USE: Final = 0.8
"""The status reports a cluster or keyspace that uses more than this share of its quota."""

WAITING_HEADER: Final = "X-Kvorum-Waiting"
"""Marks the HTTP response of a waiting member. It has applied nothing, so another member may get the request."""
