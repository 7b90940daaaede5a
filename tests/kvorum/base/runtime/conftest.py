import pytest

from kvorum.base.runtime import cgroups


@pytest.fixture
def host(tmp_path, monkeypatch):
    """A host with 64 cores; returns a function that sets up the process's cgroups."""
    monkeypatch.setattr("os.sched_getaffinity", lambda _pid: set(range(64)))
    monkeypatch.setattr(cgroups, "PROC_CGROUP", tmp_path / "membership")
    monkeypatch.setattr(cgroups, "CGROUPS", tmp_path / "cgroups")

    def set_up(membership, files):
        cgroups.PROC_CGROUP.write_text(membership)
        for name, text in files.items():
            (cgroups.CGROUPS / name).parent.mkdir(parents=True, exist_ok=True)
            (cgroups.CGROUPS / name).write_text(text + "\n")

    return set_up
