"""Reads the v2 tree of the source of `migrate`."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from kvorum.ctl.migrate.plan import Problem, Reason, ancestors, source_time
from kvorum.ctl.v2.client import Client, Request, clean, keys_request
from kvorum.ctl.v2.responses import NOT_A_DIRECTORY, NOT_FOUND, KeysError, Node, field, items

_ABSENT: Final = "/_kvorumctl-migrate"
"""Read for the index in the response, since the root may have a long listing."""


class Source:
    """The nodes of a cluster. Those that can be listed are from one index; hidden ones are read just afterwards."""

    def __init__(self, client: Client, hidden: Sequence[str]) -> None:
        """Raises V2Error."""
        self._client = client
        began = time.monotonic()
        response = client.send(keys_request("GET", "/", {"recursive": "true", "quorum": "true"}))
        self._listed_at, local = time.monotonic(), time.time()
        self.index, self.cluster_id = response.etcd_index, response.cluster_id
        self.nodes = list(response.event().node.below())
        self._time = source_time(self.nodes, local, self._listed_at - began)
        self.problems: list[Problem] = []
        known = {node.key for node in self.nodes}
        for path in sorted({clean(path).rstrip("/") for path in hidden} - {""}):
            try:
                parents = [self._get(parent, "false") for parent in ancestors(path) if parent not in known]
                top = self._get(path, "true")
            except KeysError as error:
                if error.code not in (NOT_FOUND, NOT_A_DIRECTORY):
                    raise
                self.problems.append(Problem(Reason.NOT_FOUND, path))
                continue
            self.nodes += (found := [*parents, top, *top.below()])
            known.update(node.key for node in found)

    def _get(self, path: str, recursive: str) -> Node:
        began = time.monotonic()
        node = self._client.keys("GET", path, {"recursive": recursive, "quorum": "true"}).node
        ended = time.monotonic()
        # The first listing may have had no TTL to compare the clocks by.
        self._time, self._listed_at = source_time([node, *node.below()], self.now(), ended - began), ended
        return node

    def now(self) -> float:
        """The time by the source's clock."""
        return self._time + time.monotonic() - self._listed_at

    def current_index(self) -> int:
        """Raises V2Error."""
        return index_of(self._client)


def index_of(client: Client) -> int:
    """The index of a v2 tree. Raises V2Error."""
    try:
        return client.keys("GET", _ABSENT, {"quorum": "true"}).etcd_index
    except KeysError as error:
        if error.code != NOT_FOUND:
            raise
        return error.index


def accounts(client: Client) -> list[str] | None:
    """`user NAME` and `role NAME` for each v2 account; None without the permission to list them. Raises V2Error."""
    found: list[str] = []
    for kind in ("user", "role"):
        response = client.send(Request("GET", f"/v2/auth/{kind}s"))
        if response.status == 401:
            return None
        found += [f"{kind} {field(one, kind, '')}" for one in items(response.checked(), f"{kind}s")]
    return [name for name in found if name != "role root"]  # built in
