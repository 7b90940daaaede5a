"""Damage to the files of a stopped member that has the data of `fill`."""

import shutil

from tests.damage.faults import flip_bit
from tests.node.join.machines import put_despite_elections


def damage_wal(member):
    segment = next(file for file in member.data_dir.glob("member/wal/*.wal") if b"<50>" in file.read_bytes())
    flip_bit(segment, segment.read_bytes().index(b"<50>"))


def damage_file(suffix, text):
    def damage(member):
        files = [file for file in member.data_dir.glob(f"member/db/*.{suffix}") if text in file.read_bytes()]
        assert files, "no fault would be injected"
        for file in files:
            flip_bit(file, file.read_bytes().index(text))

    return damage


DAMAGES = {
    "table": damage_file("sst", b"<50>"),
    "blob file": damage_file("blob", b"[50]"),
    "WAL": damage_wal,
    "missing WAL": lambda member: shutil.rmtree(member.data_dir / "member/wal"),
    "missing table": lambda member: next(member.data_dir.glob("member/db/*.sst")).unlink(),
}


def fill(client):
    for number in range(100):
        put_despite_elections(client, "small", b"<%d>" % number * 200)
        put_despite_elections(client, "large", b"[%d]" % number * 1000)
