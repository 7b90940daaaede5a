"""An import in batches and sorted runs stores the same rows as one that takes a version at a time."""

import random
from contextlib import closing

import pytest

from kvorum.base.etcd_files import batches
from kvorum.base.etcd_files.page import CorruptFile
from kvorum.node.apply.mvcc.database import POINTERS_FORMAT, ROWS_END, Database
from kvorum.node.apply.mvcc.imports import parse_row, parse_rows
from kvorum.node.apply.mvcc.message import encode_key_value, encode_tombstone
from kvorum.node.apply.mvcc.migration import stored_form
from kvorum.node.apply.mvcc.pointers import kv_size
from kvorum.node.apply.mvcc.rows import CURRENT, HISTORY, encode_revision_mark, skipped_rows, versions_prefix
from kvorum.node.apply.snapshots import history_import
from kvorum.pb.mvcc_pb2 import KeyValue

KEYS = [b"a", b"a\0", b"a\0\x01", b"a\0\xff", b"ab", b"\xff", b"long" * 50, *(b"k%d" % n for n in range(20))]
LIVE_LEASE = 7
EXPIRED_LEASE = 8


def random_history(seed):
    chance = random.Random(seed)
    for revision in range(2, 400):
        mark = encode_revision_mark(revision, 0)
        key = chance.choice(KEYS)
        kind = chance.choices(["put", "delete", "bump"], [30, 8, 1])[0]
        if kind == "put":
            value = chance.randbytes(chance.choice([0, 5, 200, 2000]))
            lease = chance.choice([0, 0, LIVE_LEASE, EXPIRED_LEASE])
            yield mark, encode_key_value(key, 2, revision, 1, value, lease)
        elif kind == "delete":
            yield mark + b"t", encode_tombstone(key)
        else:
            yield mark, b""


def expected_import(history, leases):
    """Returns the rows, their size and the attached keys."""
    rows, current, attached = {}, {}, {}
    size_bytes = 0
    for row, kv in history:
        if not kv:
            rows.update(dict.fromkeys(skipped_rows(row), b""))
            size_bytes += sum(map(len, skipped_rows(row)))
            continue
        parsed = KeyValue.FromString(kv)
        tombstone = row[17:]
        version = versions_prefix(parsed.key) + row[:17]
        rows[HISTORY + row] = kv
        rows[version] = tombstone or len(kv).to_bytes(4)
        size_bytes += len(HISTORY + row + kv + version + tombstone)
        attached.pop(parsed.key, None)
        if tombstone:
            current.pop(CURRENT + parsed.key, None)
        elif parsed.lease and leases is not None and parsed.lease not in leases:
            parsed.lease = 0
            current[CURRENT + parsed.key] = parsed.SerializeToString()
        else:
            current[CURRENT + parsed.key] = stored_form(HISTORY + row, kv)
            if parsed.lease:
                attached[parsed.key] = parsed.lease
    size_bytes += sum(len(row) + kv_size(stored) for row, stored in current.items())
    return rows | current, size_bytes, attached


@pytest.mark.parametrize("leases", [{LIVE_LEASE}, None], ids=["known leases", "any lease"])
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize(("batch_bytes", "run_bytes"), [(1, 1), (3000, 20_000), (1 << 20, 1 << 20)])
def test_import_equals_one_version_at_a_time(tmp_path, monkeypatch, batch_bytes, run_bytes, seed, leases):
    monkeypatch.setattr(batches, "BATCH_BYTES", batch_bytes)
    monkeypatch.setattr(history_import, "RUN_BYTES", run_bytes)
    monkeypatch.setattr(history_import, "_WRITE_ROWS", 7)
    history = list(random_history(seed))
    with closing(Database(str(tmp_path))) as database:
        database.require_format(POINTERS_FORMAT)
        imported = history_import.HistoryImport(database, leases)
        imported.run(batches.in_batches(history))
        rows = dict(database.scan_committed(b"", ROWS_END))
    assert (rows, imported.row_bytes, imported.attached) == expected_import(history, leases)
    assert imported.revision == 399


MARK = encode_revision_mark(3, 0)
KV = encode_key_value(b"a", 2, 3, 1, b"value", 0)


@pytest.mark.parametrize(
    ("row", "kv"),
    [
        (MARK[:-1], KV),
        (MARK + b"x", KV),
        (MARK + b"tt", KV),
        (MARK + b"\n", KV),
        (MARK.replace(b"_", b"-"), KV),
        (encode_revision_mark(1 << 63, 0), KV),
        (MARK + b"t", b""),
        (MARK, KV[:-1]),
        (MARK, b"\n\0"),
        (MARK, b"*\x01a" + KV),
        (MARK, KV + encode_tombstone(b"b")),
        (MARK, KV + b"\x0c"),
    ],
)
def test_invalid_row_among_valid_ones_is_rejected_as_it_is_alone(row, kv):
    with pytest.raises(CorruptFile) as alone:
        parse_row(row, kv)
    with pytest.raises(CorruptFile) as in_batch:
        parse_rows([MARK, row, MARK], [KV, kv, KV])
    assert str(in_batch.value) == str(alone.value)
