"""Writes the keys of `migrate` as v3 keys, in guarded transactions."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from kvorum import Client, EtcdError, errors
from kvorum.client import api
from kvorum.ctl.v2.migrate.accounts import Accounts
from kvorum.ctl.v2.migrate.plan import Item, Outcome, Problem, Reason, Success, batches, lease_id, ttl_s
from kvorum.pb import rpc_pb2 as rpc


class V3Target:
    """`now` is the source's clock, and `origin` distinguishes this copy's leases. Methods raise EtcdError."""

    threads = 8

    def __init__(
        self, client: Client, now: Callable[[], float], prefix: bytes, origin: bytes, *, overwrite: bool, dry_run: bool
    ) -> None:
        self._client = client
        self._now = now
        self._prefix = prefix
        self._origin = origin + prefix
        self._overwrite = overwrite
        self._dry_run = dry_run
        self._granted: set[int] = set()

    def prepare(self, index: int) -> Accounts:
        """Checks that the cluster serves. v3 has neither a v2 index nor v2 accounts."""
        self._client.call(api.TXN, rpc.TxnRequest())
        return {}

    def stages(self, items: Sequence[Item]) -> list[list[list[Item]]]:
        """The batches of one stage may be copied concurrently."""
        return [list(batches(items))]

    def copy(self, batch: Sequence[Item]) -> list[Outcome]:
        """One outcome per item. A rejected batch is bisected to isolate the offending key. Thread-safe."""
        try:
            outcomes = self._try_copy(batch)
            if outcomes is not None:
                return outcomes
            reason, detail = Reason.CONFLICT, "another client wrote it during the copy"
        except EtcdError as error:
            if error.message == errors.LEASE_NOT_FOUND.message:
                reason, detail = Reason.EXPIRED, error.message
            elif _exceeds_limit(error):
                reason, detail = Reason.LIMIT, error.message
            else:
                raise
        if len(batch) == 1:
            return [Problem(reason, batch[0].path, detail)]
        return self.copy(batch[: len(batch) // 2]) + self.copy(batch[len(batch) // 2 :])

    def close(self) -> None:
        self._client.close()

    def _try_copy(self, batch: Sequence[Item]) -> list[Outcome] | None:
        """None if a key changed between the read and the write."""
        keys = [self._prefix + item.path.encode() for item in batch]
        read = rpc.TxnRequest(success=[rpc.RequestOp(request_range=rpc.RangeRequest(key=key)) for key in keys])
        write = rpc.TxnRequest()
        outcomes: list[Outcome] = []
        for item, key, response in zip(batch, keys, self._client.call(api.TXN, read).responses, strict=True):
            existing = next(iter(response.response_range.kvs), None)
            value, lease = item.value.encode(), lease_id(item, self._origin)
            if item.expires_at <= self._now():
                outcomes.append(Problem(Reason.EXPIRED, item.path))
            elif existing is not None and (existing.value, existing.lease) == (value, lease):
                outcomes.append(Success.PRESENT)
            elif existing is not None and not self._overwrite:
                outcomes.append(Problem(Reason.CONFLICT, item.path))
            else:
                outcomes.append(Success.COPIED)
                if not self._dry_run:
                    self._grant(lease, item.expires_at)
                    revision = 0 if existing is None else existing.mod_revision
                    write.compare.add(key=key, target=rpc.Compare.MOD, mod_revision=revision)
                    write.success.add(request_put=rpc.PutRequest(key=key, value=value, lease=lease))
        return outcomes if not write.success or self._client.call(api.TXN, write).succeeded else None

    def _grant(self, lease: int, expires_at: float) -> None:
        if lease and lease not in self._granted:
            try:
                self._client.call(
                    api.LEASE_GRANT, rpc.LeaseGrantRequest(ID=lease, TTL=ttl_s(math.ceil(expires_at), self._now()))
                )
            except EtcdError as error:
                if error.message != errors.LEASE_EXIST.message:  # from another thread or an earlier run
                    raise
            self._granted.add(lease)


def _exceeds_limit(error: EtcdError) -> bool:
    limits = (errors.REQUEST_TOO_LARGE, errors.TOO_MANY_OPS, errors.LEASE_TTL_TOO_LARGE)
    return any(error.message == limit.message for limit in limits) or "message larger than max" in error.message
