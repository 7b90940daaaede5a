"""The bounded scans and the views of the key index return exactly the live rows, wherever the deleted ones lie."""

from contextlib import closing
from random import Random

import pytest

from kvorum.node.apply.mvcc import scans
from kvorum.node.apply.mvcc.current import CurrentKeys
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.errors import ReadFailed
from kvorum.node.apply.mvcc.prefixed import PrefixedDatabase, prefix_of
from kvorum.node.apply.mvcc.scans import BoundedScan, read_known_rows
from tests.seeds import rounds

pytestmark = pytest.mark.rounds

NAMES = {
    "decimal": lambda random, number: b"/queue/%09d" % number,
    "binary": lambda random, number: random.randbytes(random.randint(1, 4)),
    "extreme bytes": lambda random, number: bytes(random.choices(b"\0\x01\xfe\xff", k=random.randint(1, 7))),
    "only zeros": lambda random, number: b"a" + bytes(number),
    "only 0xff": lambda random, number: b"\xff" * (1 + number),
    "long prefixes": lambda random, number: b"%d" % (number % 2) + b"x" * 270 + b"%d" % number,
}


@pytest.fixture
def root(tmp_path):
    with closing(Database(str(tmp_path))) as opened:
        yield opened


@pytest.mark.parametrize("seed", range(rounds(8)))
@pytest.mark.parametrize("is_named", [False, True])
@pytest.mark.parametrize("names", NAMES)
def test_scans_return_live_rows_among_deleted_ones(root, monkeypatch, names, is_named, seed):
    monkeypatch.setattr(scans, "WIDER_LIMITS", (2 * scans.MAX_SKIPPED, 4 * scans.MAX_SKIPPED))
    random = Random(f"{names} {is_named} {seed}")
    database = PrefixedDatabase(root, 7) if is_named else root
    root.write_unbatched((prefix_of(other) + b"c", b"other") for other in (6, 8))
    rows = sorted({b"c" + NAMES[names](random, number) for number in range(400)})
    database.write_unbatched((row, row) for row in rows)
    first = random.randrange(len(rows))
    live = {
        row: row for row in random.sample(rows, random.randint(0, 4)) + rows[first : first + random.choice((0, 20))]
    }
    database.write_unbatched((row, None) for row in rows if row not in live)
    if random.random() < 0.5:
        database.flush()
    database.pending |= {row: random.choice((None, b"new")) for row in random.sample(rows, 3) + [*live][:1]}
    live = {row: value for row, value in (live | database.pending).items() if value}
    for start, end in ((b"c", b"d"), sorted(random.sample(rows, 2))):
        for reverse in (False, True):
            expected = sorted((item for item in live.items() if start <= item[0] < end), reverse=reverse)
            scan, found = BoundedScan(database, start, end, reverse=reverse), []
            while not scan.is_done:
                found += scan.take(random.choice((1, 3, 100)), random.choice((1, 1 << 20)))
                if random.random() < 0.3:
                    scan.release()
            assert found == expected
            if keys := [row[1:] for row, _ in expected]:
                known = read_known_rows(database, b"c", keys, min(keys), max(keys), reverse=reverse)
                assert list(known) == [value for _, value in expected]


def test_known_row_that_is_missing_is_an_error(root):
    root.write_unbatched([(b"ca", b"1")])
    with pytest.raises(ReadFailed, match="is missing"):
        list(read_known_rows(root, b"c", [b"a", b"b"], b"a", b"b"))


@pytest.mark.parametrize("reverse", [False, True])
def test_known_rows_keep_their_view_across_many_later_writes(root, reverse):
    keys = sorted([b"a", b"m", b"z"], reverse=reverse)
    for value in [*[b"older"] * 50, b"seen"]:
        root.write_unbatched((b"c" + key, value) for key in keys)
    values = read_known_rows(root, b"c", keys, b"a", b"z", reverse=reverse)
    for _ in range(50):
        root.write_unbatched((b"c" + key, b"newer") for key in keys)
    root.write_unbatched([(b"cm", None), *((b"cb%d" % number, b"newer") for number in range(100))])
    assert list(values) == [b"seen"] * 3


@pytest.mark.parametrize("seed", range(3))
def test_index_views_are_unaffected_by_later_changes(root, seed):
    random = Random(seed)
    live = {b"%03d" % number for number in range(0, 300, 2)}
    current = CurrentKeys(root, live, 0)
    current.index._reset(4)
    views = []
    for _ in range(400):
        keys = sorted(live)
        first, last = sorted(random.sample(range(len(keys) + 1), 2))
        action = random.random()
        if action < 0.1:
            step = random.choice((1, -1))
            view, *bounds = current.index.view(first, last, reverse=step < 0)
            assert bounds == [keys[first], keys[last - 1]]
            views.append((view, keys[first:last][::step]))
        elif action < 0.2 and views:
            view, expected = views.pop(random.randrange(len(views)))
            assert list(view) == expected
        elif action < 0.4 and len(keys) > 20:
            deleted = keys[first : min(last, first + 9) : random.choice((1, 2))]
            current.delete_sorted(deleted)
            live -= set(deleted)
        elif (key := b"%03d" % random.randrange(300)) not in live:
            current.add(key, (b"kv", 1, 1, 1, 0))
            live.add(key)
        elif len(keys) > 20:
            current.delete(key)
            live.remove(key)
    assert list(current.index) == sorted(live)
    assert [list(view) for view, _ in views] == [expected for _, expected in views]
