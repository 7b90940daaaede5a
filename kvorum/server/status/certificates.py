"""Judges the certificates of connected proxies and clients, and the progress of the cluster secret's rotation."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from kvorum.base.escapes import escape
from kvorum.base.protocol.rotation import progress, rotation_stage
from kvorum.pb.clients_pb2 import ClientSample, ServerProcess
from kvorum.server.clients.merge import MAX_NAMED_CLIENTS

Finding = tuple[str, str, str]
"""The kind, the text and the next step of a problem or notice."""

_RENEW_EXPIRING: Final = (
    "Renew the certificates, as with `kvorumctl secret renew`: an expired one cannot connect again. A renewed "
    "client need only reconnect. `kvorumctl client list --sort=expiry` lists them."
)
_RENEW_OLD_CA: Final = (
    "Renew the certificates, as with `kvorumctl secret renew`, and restart the clients. "
    "`kvorumctl client list --old-ca` lists them."
)
_RENEW_PROXY: Final = (
    "Renew its credentials, as with `kvorumctl secret renew`, and run `kvorum install proxy --credentials DIR` there."
)
_UPDATE_MEMBER: Final = "Copy the newest secret there, and run `kvorum install member --cluster-secret FILE`."


class Certificates:
    """`fronts` are those of the responding members, and `workers` those of the reporting proxies."""

    def __init__(self, fronts: Sequence[ServerProcess], workers: Sequence[ServerProcess]) -> None:
        self._fronts = fronts
        self._workers = workers
        member_cas = (list(front.secret_cas) for front in fronts if front.secret_cas)
        self._newest_cas = max(member_cas, key=progress, default=[])

    @property
    def rotation_stage(self) -> int | None:
        """The stage of the most advanced member, from 1 to 3; None without a rotation in progress."""
        if not self._newest_cas:
            return None
        return rotation_stage(self._newest_cas) or (3 if self._behind((*self._fronts, *self._workers)) else None)

    def expiries(self) -> list[int]:
        """The Unix times at which the certificates of the proxies and of root expire."""
        of_proxies = [worker.certificate_expires_s for worker in self._workers]
        return list(filter(None, (*of_proxies, *(front.root_expires_s for front in self._fronts))))

    def findings(self) -> Iterator[Finding]:
        processes = (*self._fronts, *self._workers)
        for label, reason in dict.fromkeys((label_of(worker), self._distrust(worker)) for worker in self._workers):
            if reason:
                yield "untrusted_proxy", f"{label} {reason}, so its next connection will fail", _RENEW_PROXY
        untrusted = [process.untrusted for process in processes]
        if text := _describe(untrusted, "from a CA that is no longer trusted, and cannot connect again"):
            yield "untrusted_client", text, _RENEW_OLD_CA
        if text := _describe([process.expired for process in processes], "that has expired"):
            yield "client_certificate", text, _RENEW_EXPIRING
        expiring = [process.expiring for process in processes]
        if text := _describe(expiring, "that has less than a tenth of its lifetime left"):
            yield "client_certificate", text, _RENEW_EXPIRING
        if stage := self.rotation_stage:
            yield self._rotation(stage)

    def _distrust(self, worker: ServerProcess) -> str:
        """The digests cover any PKI, and the IDs also a certificate that no connection has used yet."""
        member_cas = [front.secret_cas for front in self._fronts if front.secret_cas]
        is_rejected = any(worker.certificate_digest in front.untrusted_proxies for front in self._fronts)
        if is_rejected or (worker.certificate_ca and any(worker.certificate_ca not in cas for cas in member_cas)):
            return "has a certificate from a CA that the cluster no longer trusts"
        if worker.secret_cas and any(cas[0] not in worker.secret_cas for cas in member_cas):
            return "does not trust the CA of the members' certificates"
        return ""

    def _behind(self, processes: Sequence[ServerProcess]) -> list[str]:
        newest = progress(self._newest_cas)
        behind = (one for one in processes if one.secret_cas and progress(one.secret_cas) < newest)
        return list(dict.fromkeys(map(label_of, behind)))

    def _rotation(self, stage: int) -> Finding:
        text = f"the rotation of the cluster secret is at stage {stage} of 3"
        for processes, step in (self._fronts, _UPDATE_MEMBER), (self._workers, _RENEW_PROXY):
            if behind := self._behind(processes):
                return "rotation", f"{text}, which has not reached {', '.join(behind)}", step
        outgoing = [process.outgoing_ca for process in (*self._fronts, *self._workers)]
        if stage == 2 and (clients := _describe(outgoing, "of the old CA")):
            return "rotation", f"{text}, and {clients}", _RENEW_OLD_CA
        return "rotation", text, "When all clients have this stage's files, run `kvorumctl secret rotate FILE` again."


def label_of(process: ServerProcess) -> str:
    if process.is_redacted:
        return "a proxy" if process.address else "a member"
    label = f"the proxy {process.name} at {process.address}" if process.address else f"the member {process.name}"
    return escape(label.encode())


def _describe(samples: Sequence[ClientSample], certificate: str) -> str:
    """The clients' number and the first few names; empty if there is none."""
    count = sum(sample.count for sample in samples)
    if not count:
        return ""
    subject = "1 client is" if count == 1 else f"{count} clients are"
    text = f"{subject} connected with a certificate {certificate}"
    names = sorted(escape(name.encode()) for sample in samples for name in sample.names)[:MAX_NAMED_CLIENTS]
    rest = f" and {count - len(names)} more" if count > len(names) else ""
    return f"{text}: {', '.join(names)}{rest}" if names else text
