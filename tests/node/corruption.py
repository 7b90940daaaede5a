"""Corrupts a real member's store, and reads the alarms and log records that follow."""

from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.rows import HISTORY, HISTORY_END
from loadtest.harness.cluster import call_json
from loadtest.harness.launcher import Server


def log_count(server: Server, msg: str) -> int:
    return sum(line["msg"] == msg for line in server.log_records())


def corrupt_a_value(server: Server) -> None:
    """Changes a value in a stopped member's store, as a faulty disk might."""
    database = Database(str(server.data_dir / "member" / "db"))
    row, kv = next(database.scan(HISTORY, HISTORY_END))
    database.write_unbatched([(row, kv.replace(b"value", b"VALUE"))])
    database.flush()
    database.close()


def alarms(server: Server) -> list[dict[str, str]]:
    return list(call_json(server.address, "/v3/maintenance/alarm", {"action": "GET"}, timeout_s=15.0).get("alarms", ()))
