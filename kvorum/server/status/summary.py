"""Judges the facts about all members: the failures that the cluster tolerates, its problems and their next steps."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import starmap
from typing import Any, Final

from kvorum.base.cli.tables import format_size
from kvorum.base.escapes import escape
from kvorum.base.protocol.admission import NEEDS_PERMISSION, Admission
from kvorum.base.protocol.cluster_settings import QUOTA
from kvorum.base.protocol.limits import MAX_QUOTA_USE
from kvorum.base.protocol.v2_exposure import Exposure
from kvorum.errors import MEMBER_WAITING
from kvorum.server.clients.merge import HEALTHY, UNREACHABLE, reporting_workers, summarize_proxies
from kvorum.server.status import readiness
from kvorum.server.status.ages import DAY_S, STALE_S, format_age
from kvorum.server.status.backup import BackupState
from kvorum.server.status.certificates import Certificates, label_of
from kvorum.server.status.drift import find_drift, own_quota_step
from kvorum.server.status.facts import Facts
from kvorum.server.status.readiness import Answer, Question, Verdict
from kvorum.server.status.replacement import (
    judge_replacement,
    lost_disk_step,
    peer_trust_findings,
    replacement_commands,
)

MAX_LAG_ENTRIES: Final = 1000
"""Members are not sampled at the same instant, so under load each seems to trail by some entries."""
MAX_MEAN_FSYNC_S: Final = 0.1
MIN_FSYNCS: Final = 100
"""The first fsyncs after a start create files, and say little about the disk."""

EXPIRY_WARNING_S: Final = 14 * DAY_S
RENEWED_EXPIRY_WARNING_S: Final = 4 * DAY_S
_RENEWED_FILE: Final = re.compile(r".*/fixtures/secret/(client|peer)\.pem")
"""A member issues these from the cluster secret for 7 days, and renews them when 4.7 days are left."""

_ALARM_STEPS: Final = {
    "NOSPACE": (
        "Raise the quota with `kvorumctl cluster update --quota=SIZE`. Or delete keys and compact, or free a full "
        "disk, and then run `kvorumctl alarm disarm`."
    ),
    "CORRUPT": (
        "Compare `kvorumctl endpoint hashkv --cluster`. Replace the member that differs. "
        "Then run `kvorumctl alarm disarm`."
    ),
}
_ETCD_NOSPACE_STEP: Final = (
    "Delete keys, compact, and run `kvorumctl defrag --cluster`, because etcd counts its whole file. Or raise "
    "--quota-backend-bytes, and restart the members one at a time. Then run `kvorumctl alarm disarm`."
)
_STATE_STEPS: Final = {
    "frozen": "Repeat the cutover's command, or run `kvorumctl replica abort --endpoints=TARGET --source=SOURCE`.",
    "retired": "Use the cluster that has taken over. If there is none, run `kvorumctl replica promote --force`.",
}
_CONDITIONS: Final = {
    "restored": (
        "retired by a restore or --force-new-cluster, and rejecting clients",
        "List them with `kvorumctl replica promote --restored --dry-run`. For any that another cluster serves, run "
        "`kvorumctl replica retire --keyspace=NAME`. Then run `kvorumctl replica promote --restored --force`.",
    ),
    "retired": (
        "retired by an earlier release, possibly in a restore, and rejecting clients",
        "If no other cluster serves it, run `kvorumctl replica promote --force --keyspace=NAME`. "
        "To keep it retired, run `kvorumctl replica retire --keyspace=NAME`.",
    ),
    "frozen": (
        "frozen by a move or cutover, and rejecting clients",
        "If its command is no longer running, repeat it. `kvorumctl keyspace list` shows the states.",
    ),
    "replica_stopped": (
        "no longer replicated",
        "`kvorumctl replica status --all-keyspaces` shows them. Restart their replicator with --reseed.",
    ),
    "no_space": (
        "rejecting writes after reaching the quota (NOSPACE)",
        "Find them with `kvorumctl keyspace list`, and run `kvorumctl keyspace update NAME --quota=SIZE`. "
        "Or the tenant deletes keys and compacts: below three quarters of the quota, the alarm is disarmed.",
    ),
    "near_quota": (
        f"above {MAX_QUOTA_USE:.0%} of the quota",
        "`kvorumctl keyspace list --sort=quota` shows each one's use. Run `kvorumctl keyspace update NAME "
        "--quota=SIZE`, or the tenant deletes keys and compacts.",
    ),
    "no_retention": (
        "not compacted automatically, whatever the cluster's retention",
        "Unless its clients compact, as Kubernetes does, its history grows until writes fail. "
        "Run `kvorumctl keyspace update NAME --auto-compaction-retention=1h`.",
    ),
    "incomplete": (
        "not completely imported or replicated yet",
        "If its command is no longer running, repeat it. `kvorumctl keyspace list` shows the states.",
    ),
}
"""The text and next step for each condition of named keyspaces."""

_ENABLE_V2_AUTH: Final = (
    "As the root of v3, run `ETCDCTL_API=2 kvorumctl user add root` and `ETCDCTL_API=2 kvorumctl auth enable`."
)
_V2_PROBLEMS: Final[dict[str, tuple[str, str, str]]] = {
    Exposure.IN_USE: (
        "v2_open",
        "v3 has authentication, but any client can read and write the v2 keys",
        f"Give the v2 clients users and roles. {_ENABLE_V2_AUTH}",
    ),
    Exposure.GUEST: (
        "v2_open",
        "v3 has authentication, but any client can read and write the v2 keys as guest",
        "Run `ETCDCTL_API=2 kvorumctl --username root role revoke guest --path '/*' --readwrite`.",
    ),
    Exposure.UNUSED: ("v2_denied", "v3 has authentication and v2 has none, so v2 keys are denied", _ENABLE_V2_AUTH),
}
"""The kind, text and next step for each exposure of the v2 keys."""

NOTICES: Final = frozenset(
    {"keyspaces_no_space", "keyspaces_incomplete", "keyspaces_retired", "even_voters", "mixed_releases"}
    | {"proxy", "no_auth", "keyspaces_no_retention", "no_proxy", "proxy_reload", "client_certificate"}
    | {"rotation", "backup_awaited", "v2_denied", "keyspaces_near_quota", "peer_trust"}
    | {"backup_unverified", *(question.notice_kind for question in readiness.QUESTIONS)}
)
"""The kinds that are shown, but leave the cluster healthy: they are a tenant's doing, or may be intended."""


@dataclass(frozen=True)
class Problem:
    kind: str
    """A stable name for scripts."""
    text: str
    next_step: str
    member_id: str = ""
    alarm: str = ""


class Cluster:
    """The facts about all members, and about waiting endpoints that are not members.

    `membership_error` is the reason why the members are unknown; `members` then holds only the endpoints queried.
    """

    def __init__(
        self,
        members: Sequence[Facts],
        now_unix_s: float,
        membership_error: str = "",
        format_bytes: Callable[[int], str] = format_size,
    ) -> None:
        self._format_bytes = format_bytes
        self._members = members
        self._now_unix_s = now_unix_s
        self._membership_error = membership_error
        self._responding = responding = [member for member in members if not member.error]
        self._voters = [member for member in members if member.id and not member.is_learner]
        self._replacement = judge_replacement(self._voters)
        self._quorum = len(self._voters) // 2 + 1
        # Without pre-vote, a member that is cut off raises its term, so only terms that have a leader count.
        self._term = max((member.term for member in responding if member.has_leader), default=0)
        self._committed = max((member.committed for member in responding), default=0)
        self._has_leader = any(member.has_leader for member in responding)
        # Replicated facts come from the most up-to-date member, so that one that is cut off cannot revive old ones.
        self._newest = max(responding, key=lambda member: member.applied, default=Facts())
        self._healthy_voters = [voter for voter in self._voters if self._fault(voter) is None]
        processes = [process for member in responding for process in member.processes]
        self._proxies = summarize_proxies(process for process in processes if not process.is_redacted)
        self._fronts, self._workers = [one for one in processes if not one.address], reporting_workers(processes)
        self._certificates = Certificates(self._fronts, self._workers)
        self._backup = BackupState(responding, are_all_known=not membership_error)

    def summary(self) -> dict[str, Any]:
        """The summary as JSON values. An unknown fact is None."""
        answers = self._readiness()
        found = [asdict(problem) for problem in (*self._problems(), *_readiness_notices(answers))]
        problems = [problem for problem in found if problem["kind"] not in NOTICES]
        is_known = not self._membership_error
        files = [item for member in self._responding for item in member.certificates.items()]
        overdue_s = self._now_unix_s + RENEWED_EXPIRY_WARNING_S
        expiries = [expiry for path, expiry in files if expiry < overdue_s or not _RENEWED_FILE.fullmatch(path)]
        expiries += self._certificates.expiries() + self._backup.expiries()
        spare_voters = len(self._healthy_voters) - self._quorum
        return {
            "healthy": not problems,
            "headline": self._headline(spare_voters),
            "readiness": {
                question.key: {
                    "question": question.label,
                    "answer": answer.verdict.value,
                    "text": answer.text,
                    "next_step": answer.next_step or None,
                }
                for question, answer in answers.items()
            },
            "state": self._newest.state if self._responding else None,
            "voters": len(self._voters) if is_known else None,
            "healthy_voters": len(self._healthy_voters) if is_known else None,
            "failures_tolerated": max(0, spare_voters) if is_known else None,
            "replacement": self._replacement._asdict(),
            "members": [self._member_summary(member) for member in self._members],
            "proxies": self._proxies,
            "repairs": [{"peer_url": url, "step": step} for url, step in sorted(self._newest.repairs.items())],
            "alarms": [alarm._asdict() for alarm in sorted(self._newest.alarms)],
            "certificates_expire_in_s": round(min(expiries) - self._now_unix_s) if expiries else None,
            "settings": self._newest.cluster_settings,
            "rotation_stage": self._certificates.rotation_stage,
            "backup": self._backup.report,
            "backup_expected": self._backup.is_expected,
            "keyspaces": self._newest.keyspaces,
            "problems": problems,
            "notices": [problem for problem in found if problem["kind"] in NOTICES],
        }

    def can_stop(self, member: Facts) -> tuple[bool, str]:
        """Whether a quorum of healthy, connected voters remains without this member, and the reason."""
        if self._membership_error:
            return False, f"the members are unknown ({self._membership_error})"
        others = {voter.id: voter for voter in self._healthy_voters if voter is not member}
        # One of them must be able to win an election, even if the stopped member was the only link between them.
        connected = max((len(others.keys() - voter.disconnected) for voter in others.values()), default=0)
        return connected >= self._quorum, (
            f"the quorum is {self._quorum} of {len(self._voters)} voters, "
            f"and {connected} would remain healthy and connected"
        )

    def _readiness(self) -> dict[Question, Answer]:
        restore = self._backup.can_restore(self._newest.state)
        if not self._responding:
            return dict.fromkeys(readiness.QUESTIONS, Answer(Verdict.UNKNOWN, "no member responds"))
        if self._membership_error:
            return dict.fromkeys(readiness.QUESTIONS, readiness.MEMBERS_UNKNOWN) | {readiness.RESTORE: restore}
        needed = [voter for voter in self._voters if not self.can_stop(voter)[0]]
        return {
            readiness.LOSE_MEMBER: readiness.can_lose_member(self._members, len(self._healthy_voters), needed),
            readiness.REPLACE_DISK: readiness.can_replace_disk(
                self._members, self._replacement, self._newest.alarms, has_leader=self._has_leader
            ),
            readiness.RESTORE: restore,
        }

    def _headline(self, spare_voters: int) -> str:
        if self._membership_error:
            return f"{len(self._responding)} of {len(self._members)} endpoints report their state."
        outlook = f"{spare_voters} more may fail" if spare_voters > 0 else "one more failure stops writes"
        if spare_voters < 0:
            outlook = f"a quorum needs {self._quorum}"
        return f"{len(self._healthy_voters)} of {len(self._voters)} voters are healthy: {outlook}."

    def _follows_leader(self, member: Facts) -> bool:
        # The term is 0 if the facts come only from metrics.
        return member.has_leader and member.term in (0, self._term)

    def _lag(self, member: Facts) -> int:
        return max(0, self._committed - member.applied)

    def _member_summary(self, member: Facts) -> dict[str, Any]:
        if member.error:
            role = "waiting" if member.is_waiting else "unreachable"
        elif member.is_leader and self._follows_leader(member):
            role = "leader"
        else:
            role = "learner" if member.is_learner else "follower"
        return {
            "id": member.id,
            "name": member.name,
            "endpoint": member.endpoint,
            "role": role,
            "healthy": self._fault(member) is None,
            "lag_entries": None if member.error else self._lag(member),
            "release": member.release or (f"API {member.api_version}" if member.api_version else None),
            "fsync_ms": round(1000 * member.fsync_total_s / member.fsyncs, 2) if member.fsyncs else None,
            "used_bytes": None if member.error else _counted_bytes(member),
            "quota_bytes": member.quota_bytes if member.quota_bytes > 0 else None,
        }

    def _fault(self, member: Facts) -> Problem | None:
        """The reason why the quorum cannot rely on this member, if there is one."""

        def problem(kind: str, text: str, next_step: str) -> Problem:
            return Problem(kind, f"{member.label} {text}", next_step, member.id)

        if member.is_waiting:
            return problem("waiting", "is waiting", member.error.removeprefix(MEMBER_WAITING))
        if member.error:
            step = (
                f"Start it, or read its log. {lost_disk_step(self._replacement, member)} "
                f"If it will never return, run `kvorumctl member remove {member.id}`."
            )
            if self._membership_error:
                step = "Check that it runs and has a quorum, and check --endpoints and the TLS flags."
            elif not self._has_leader:  # a removal needs a quorum
                step = "Start it, or read its log."
            return problem("unreachable", f"is not responding: {member.error}", step)
        if member.needs_repair:
            step = "Its log names the damage, and the reason if the repair cannot start yet."
            if member.admission in NEEDS_PERMISSION and self._replacement.mode == "manual":
                step = f"Its log names the damage. To repair it, run {replacement_commands(member)}."
            return problem("repair_needed", "has damaged data and waits for its repair", step)
        if member.is_store_failing:
            step = "After an I/O error, free space or repair the disk. After corruption, replace the member."
            return problem("storage", f"has a failing store: {member.storage_error or 'see its log'}", step)
        if any(alarm.type == "CORRUPT" and alarm.member_id in (member.id, "0") for alarm in self._newest.alarms):
            return problem("corrupt", "may have data that differs from the others'", "Resolve the CORRUPT alarm.")
        if not self._follows_leader(member):
            return problem("cut_off", "has no current leader", "Check its peer connections; its log names them.")
        if self._lag(member) > MAX_LAG_ENTRIES:
            step = "Wait for it to catch up. If it does not, check its disk, CPU and network."
            return problem("lag", f"is {self._lag(member)} entries behind", step)
        if member.read_error:
            step = "Check its disk, CPU and peer connections."
            return problem("no_reads", f"serves no linearizable reads: {member.read_error}", step)
        return None

    def _problems(self) -> Iterator[Problem]:
        """The most urgent come first."""
        if self._responding and not self._has_leader:
            step = "Start or reconnect the missing voters. If they are lost, recover from quorum loss (see the manual)."
            yield Problem("no_leader", "there is no leader, so writes fail", step)
        if self._membership_error and self._responding:
            step = (
                "List every member in --endpoints. With authentication, pass --user or a client certificate; "
                "only a certificate works without a quorum."
            )
            yield Problem("members_unknown", f"the members cannot be listed: {self._membership_error}", step)
        yield from self._alarm_problems()
        yield from self._member_faults()
        yield from self._repair_problems()
        for member in self._responding:
            yield from self._member_warnings(member)
        if self._has_leader and not self._membership_error and not self._newest.repairs:
            yield from self._membership_problems()
        for drift in find_drift(self._responding, self._newest.cluster_settings):
            yield Problem("settings", *drift)
        yield from starmap(Problem, peer_trust_findings(self._responding))
        yield from self._v2_problems()
        yield from self._replication_problems()
        yield from self._keyspace_problems()
        yield from self._proxy_problems()
        yield from dict.fromkeys(self._worker_problems())
        yield from starmap(Problem, self._certificates.findings())
        if len(releases := sorted({member.release for member in self._responding if member.release})) > 1:
            step = "Finish the rolling upgrade. New features wait until every member has them."
            yield Problem("mixed_releases", f"the members run different releases: {', '.join(releases)}", step)

    def _alarm_problems(self) -> Iterator[Problem]:
        names = {member.id: member.label for member in self._members}
        full_disks = ", ".join(member.label for member in self._members if member.is_disk_full)
        quota_steps = {member.id: own_quota_step(member, self._responding) for member in self._responding}
        for member_id, alarm in sorted(self._newest.alarms):
            step = _ALARM_STEPS.get(alarm, "Run `kvorumctl alarm disarm`.")
            if alarm == "NOSPACE" and full_disks:
                step = f"Free space on the full disk of {full_disks}. Then run `kvorumctl alarm disarm`."
            elif alarm == "NOSPACE" and not any(member.release for member in self._responding):
                step = _ETCD_NOSPACE_STEP
            elif alarm == "NOSPACE" and (raising := quota_steps.get(member_id)):
                step = f"{raising} Or delete keys and compact. Then run `kvorumctl alarm disarm`."
            subject = "the cluster" if member_id == "0" else names.get(member_id, member_id)
            yield Problem("alarm", f"{subject} has a {alarm} alarm", step, member_id, alarm)

    def _member_faults(self) -> Iterator[Problem]:
        for member in self._members:
            fault = self._fault(member)
            if fault is None or (fault.kind == "cut_off" and not self._has_leader):
                continue
            # A joining member is expected to be absent or behind, and an operator's removal would bar its address.
            is_joining = any(url in self._newest.repairs for url in member.peer_urls)
            if not (is_joining and fault.kind in ("unreachable", "cut_off", "lag")):
                yield fault

    def _repair_problems(self) -> Iterator[Problem]:
        for url, repair_step in sorted(self._newest.repairs.items()):
            step = "Wait. If this lasts longer than a snapshot transfer, check that it runs, and read its log."
            doing = "discards its damaged data" if repair_step == "discarding" else "joins and catches up"
            yield Problem("repair", f"the member at {url} {doing}", step)

    def _membership_problems(self) -> Iterator[Problem]:
        """The signs of a replacement or a recovery that was left unfinished."""
        voters = len(self._voters)
        # While the lists of --join are being changed, only an address that all of them have is expected.
        if missing := set.intersection(*(member.missing_members for member in self._responding)):
            step = "Start each missing member, or read its log. If it will never return, take it out of --join."
            yield Problem("missing_members", f"--join lists {', '.join(sorted(missing))}, without a member", step)
        elif voters % 2 == 0 and self._newest.has_removed_members:
            # With --join, the added member is a learner until it has caught up, and needs no promotion.
            flag = " --learner" if self._newest.admission in ("", Admission.NO_JOIN) else ""
            step = (
                f"To finish a replacement, run `kvorumctl member add NAME{flag} --peer-urls=URL`, and start that "
                "member with an empty data directory. To shrink the cluster instead, remove one more voter."
            )
            if learner := next((member for member in self._members if member.is_learner), None):
                step = f"To make {learner.label} a voter, run `kvorumctl member promote {learner.id}`."
                if self._fault(learner) is not None:  # with --join, its ID changes when it starts
                    step = f"Start the learner {learner.label}, let it catch up, and check the status again."
            text = f"a member was removed, and {voters} voters tolerate no more failures than {voters - 1}"
            yield Problem("two_voters" if voters == 2 else "even_voters", text, step)

    def _v2_problems(self) -> Iterator[Problem]:
        for exposure, (kind, text, step) in _V2_PROBLEMS.items():
            members = [one.label for one in self._responding if one.has_only_v3_auth and one.v2_exposure == exposure]
            if members:
                alternative = "To serve them to everyone, set --allow-v2-without-auth."
                yield Problem(kind, f"{text} at {', '.join(members)}", f"{step} {alternative}")

    def _keyspace_problems(self) -> Iterator[Problem]:
        newest = self._newest
        for condition, (text, step) in _CONDITIONS.items():
            if count := newest.conditions.get(condition):
                subject = "1 keyspace is" if count == 1 else f"{count} keyspaces are"
                names = newest.condition_names.get(condition, [])
                listed = f": {', '.join(names)}{' and others' if count > len(names) else ''}" if names else ""
                yield Problem(f"keyspaces_{condition}", f"{subject} {text}{listed}", step)
        if newest.keyspaces_caught_up_at and (behind_s := self._now_unix_s - newest.keyspaces_caught_up_at) > STALE_S:
            step = "`kvorumctl replica status --all-keyspaces` shows which. Check that its replicator is running."
            yield Problem("keyspaces_behind", f"a keyspace's replica is {format_age(behind_s)} behind its source", step)

    def _member_warnings(self, member: Facts) -> Iterator[Problem]:
        """The problems despite which a member counts as healthy."""
        if member.is_forced:
            text = f"{member.label} runs with --force-new-cluster, which removes all other members at every start"
            yield Problem("force_new_cluster", text, "Remove that setting, and then restart the member.", member.id)
        if member.unusable_secret:
            text = f"{member.label} cannot use its cluster secret {member.unusable_secret}, and would fail to start"
            step = "Copy the file from another member, readable for the member's user. No restart is needed."
            yield Problem("secret", text, step, member.id)
        for peer in self._responding:
            if peer.id in member.disconnected and (member.id < peer.id or member.id not in peer.disconnected):
                step = "Check the network and the peer certificates; their logs have the error."
                yield Problem("disconnected", f"{member.label} is not connected to {peer.label}", step, member.id)
        if 0 < member.quota_bytes * MAX_QUOTA_USE < _counted_bytes(member):
            used = self._format_bytes(_counted_bytes(member))
            text = f"{member.label} uses {used} of {self._format_bytes(member.quota_bytes)}"
            step = "Delete keys and compact, or run `kvorumctl cluster update --quota=SIZE`."
            if not member.settings or member.settings[QUOTA].source == "flag":
                step = "Delete keys and compact (with etcd, also defragment), or raise --quota-backend-bytes."
            yield Problem("quota", text, step, member.id)
        if member.exhausted_shares:
            text = f"{member.label} is short of memory for {', '.join(sorted(member.exhausted_shares))}"
            step = "Raise --memory-limit, or find the clients that cause the load. Heavy calls wait or are rejected."
            yield Problem("memory", text, step, member.id)
        if member.fsyncs >= MIN_FSYNCS and member.fsync_total_s / member.fsyncs > MAX_MEAN_FSYNC_S:
            text = f"{member.label} takes {1000 * member.fsync_total_s / member.fsyncs:.0f} ms per WAL fsync"
            yield Problem("slow_disk", text, "Put its WAL on a faster or dedicated disk (--wal-dir).", member.id)
        for path, expiry in sorted(member.certificates.items()):
            left_s = expiry - self._now_unix_s
            is_renewed = _RENEWED_FILE.fullmatch(path) is not None
            if left_s < (RENEWED_EXPIRY_WARNING_S if is_renewed else EXPIRY_WARNING_S):
                state = f"expires in {format_age(left_s)}" if left_s > 0 else "has expired" if expiry else "is unusable"
                step = "Replace the file, or rotate the cluster secret that supplies it. No restart is needed."
                if is_renewed:
                    step = "The member has failed to renew it. Read its log, and check --cluster-secret."
                yield Problem("certificate", f"{path} of {member.label} {state}", step, member.id)

    def _proxy_problems(self) -> Iterator[Problem]:
        if self._proxies and any(front.lacks_auth for front in self._fronts):
            text = "authentication is disabled, so any client with a certificate can reach every keyspace at a member"
            yield Problem("no_auth", text, "Run `kvorumctl user add root --no-password` and `kvorumctl auth enable`.")
        for proxy in self._proxies:
            label = escape("the proxy {name} at {address}".format(**proxy).encode())
            if proxy["health"] != HEALTHY:
                step = "Check that it runs, and read its log. A killed or revoked proxy is listed for ten minutes."
                text = ": ".join(filter(None, (proxy["health"], proxy["detail"])))
                yield Problem("proxy", f"{label} is {escape(text.encode())}", step)
            left_s = proxy["certificate_expires_at"] - self._now_unix_s
            if left_s < EXPIRY_WARNING_S and proxy["health"] != UNREACHABLE:
                state = f"expires in {format_age(left_s)}" if left_s > 0 else "has expired"
                step = "Renew it, as with `kvorumctl secret renew`, and replace its files. No restart is needed."
                yield Problem("certificate", f"the certificate of {label} {state}", step)

    def _worker_problems(self) -> Iterator[Problem]:
        # A proxy reports to only one member, so all of them must miss it.
        is_expected = all(any(one.expects_proxies for one in member.processes) for member in self._members)
        if is_expected and self._newest.keyspaces.get("active") and all(one.ignores_catalog for one in self._workers):
            step = "Tenants need a proxy. Start one with --credentials, or check its log and its list of clusters."
            yield Problem("no_proxy", "named keyspaces exist, but no proxy reports that it serves them", step)
        for worker in self._workers:
            label = label_of(worker)
            if error := escape(worker.reload_error.encode()):
                step = "Its previous version stays in force. Repair the file; a namespaces file also needs SIGHUP."
                yield Problem("proxy_reload", f"{label} has failed to reload a file: {error}", step)

    def _replication_problems(self) -> Iterator[Problem]:
        newest = self._newest
        if newest.state in _STATE_STEPS:
            yield Problem("state", f"the cluster is {newest.state} and rejects clients", _STATE_STEPS[newest.state])
        elif newest.has_replica_failed:
            step = "`kvorumctl replica status` shows the reason. Seed the replica again."
            yield Problem("replica", "replication has stopped", step)
        elif newest.state == "replica" and (behind_s := self._now_unix_s - newest.caught_up_at) > STALE_S:
            text = f"is {format_age(behind_s)} behind its source" if newest.caught_up_at else "has never caught up"
            yield Problem("replica", f"the replica {text}", "Check that `kvorumctl replica follow` is running.")
        yield from starmap(Problem, self._backup.findings())


def _readiness_notices(answers: dict[Question, Answer]) -> Iterator[Problem]:
    for question, answer in answers.items():
        if answer.verdict is Verdict.NO and not answer.has_finding:
            yield Problem(
                question.notice_kind, f"the cluster {question.notice_text}: {answer.reason}", answer.next_step
            )


def _counted_bytes(member: Facts) -> int:
    """The size to which the quota applies: kvorum counts the data in use, and etcd its whole file."""
    return member.used_bytes if member.release else member.file_bytes
