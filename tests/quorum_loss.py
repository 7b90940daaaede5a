"""Loses a quorum with its last writes, and recovers from that."""


def force_new_cluster(member, flags=None):
    """Also restarts the member without the flag, as the manual says."""
    original = member.flags
    for extra in ({"force-new-cluster": "true", **(flags or {})}, {}):
        if member.running:
            member.stop()
        member.flags = {**original, **extra}
        member.start()


def lose_two_writes(cluster):
    """Returns a stopped survivor at revision 2, after the others have reached revision 4."""
    leader = cluster.wait_for_leader()
    survivor = next(member for member in cluster.members if member is not leader)
    with survivor.client() as db:
        db.put("kept", "1")
    survivor.stop()
    with leader.client() as db:
        assert [db.put("lost", "1").revision for _ in range(2)][-1] == 4
    cluster.stop()
    return survivor
