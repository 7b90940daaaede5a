"""Checks a WAL without changing its directory."""

from pathlib import Path

from kvorum.node.raft.wal.newest import check_newest, find_newest
from kvorum.node.raft.wal.replay import Replay
from kvorum.node.raft.wal.segment import segments_among


def read_log(path: Path) -> Replay | None:
    """Runs the checks of `WriteAheadLog.open`; None if there never was a WAL. Raises LogDamaged and OSError."""
    names = [file.name for file in path.iterdir()] if path.exists() else []
    check_newest(names)
    segments = segments_among(names)
    if not segments:
        return None
    replay = Replay(0, find_newest(names))
    for sequence, first_index, name in segments:
        try:
            data = (path / name).read_bytes()
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(path / name)) from None
        replay.replay_segment(name, sequence, first_index, data, is_last=sequence == segments[-1][0])
    replay.finish()
    return replay
