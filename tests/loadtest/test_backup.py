"""The benchmark of the continuous backup."""

from loadtest.backup.load import Commit, Write, delays_s


def test_write_is_restorable_at_the_first_manifest_with_its_revision_or_time():
    commits = [Commit(10, 4, 8), Commit(12, 5, 9), Commit(15, 6, 14)]
    assert delays_s([Write(5, 9, 0), Write(5, 10, 0), Write(6, 11, 0)], commits) == ([3, 2, 4], [3, 5, 4])
