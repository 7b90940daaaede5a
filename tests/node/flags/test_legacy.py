"""What etcd 3.5 and 3.6 called settings that have another name today still sets them (behaviour S47)."""

import pytest

from kvorum.node.flags import Exit, Start
from kvorum.node.flags.gates import GATES
from kvorum.node.flags.legacy import BECAME_GATES, LEGACY_FLAGS, RENAMED
from kvorum.node.flags.table import FLAGS
from tests.node.flags.parsed import config, error, run


def test_every_name_leads_to_something_of_today() -> None:
    assert set(RENAMED) <= set(FLAGS)
    assert set(BECAME_GATES.values()) <= set(GATES)
    assert not LEGACY_FLAGS.keys() & FLAGS.keys()


def test_a_flag_that_was_renamed() -> None:
    assert config("--experimental-corrupt-check-time=3m").corrupt_check_time_s == 180
    assert config(environ={"ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME": "3m"}).corrupt_check_time_s == 180
    file = {"f.yml": b"experimental-corrupt-check-time: 3000000000"}
    assert config("--config-file=f.yml", files=file).corrupt_check_time_s == 3
    both = config("--experimental-corrupt-check-time=3m", "--corrupt-check-time=4m")
    assert both.corrupt_check_time_s == 240


def test_a_switch_that_is_a_gate_today() -> None:
    """As Kubernetes' installers start etcd 3.5."""
    on = config("--experimental-initial-corrupt-check=true", "--experimental-watch-progress-notify-interval=5s")
    assert "InitialCorruptCheck" in on.feature_gates and on.watch_progress_notify_interval_s == 5
    assert "InitialCorruptCheck" not in config("--experimental-initial-corrupt-check=false").feature_gates
    environ = {"ETCD_EXPERIMENTAL_COMPACT_HASH_CHECK_ENABLED": "true"}
    both = config("--feature-gates=LeaseCheckpoint=true", environ=environ).feature_gates
    assert {"CompactHashCheck", "LeaseCheckpoint"} <= both
    file = {"f.yml": b"experimental-enable-lease-checkpoint: true"}
    assert "LeaseCheckpoint" in config("--config-file=f.yml", files=file).feature_gates


def test_the_log_says_what_to_write_instead() -> None:
    result = run("--name=a", "--data-dir=a", "--experimental-max-learners=2", "--experimental-enable-lease-checkpoint")
    assert isinstance(result, Start)
    assert [dict(note.fields) for note in result.log_records] == [
        {"flag": "--experimental-max-learners", "instead": "--max-learners"},
        {"flag": "--experimental-enable-lease-checkpoint", "instead": "--feature-gates=LeaseCheckpoint=true"},
    ]


@pytest.mark.parametrize(
    ("argument", "text"),
    [
        (
            "--experimental-corrupt-check-time=x",
            'invalid value "x" for flag -experimental-corrupt-check-time: parse error',
        ),
        ("--experimental-initial-corrupt-check=x", 'invalid boolean value "x" for -experimental-initial-corrupt-check'),
        ("--experimental-peer-mesh", "flag provided but not defined: -experimental-peer-mesh"),
    ],
)
def test_bad_values_and_names_that_never_were(argument: str, text: str) -> None:
    result = run(argument)
    assert isinstance(result, Exit)
    assert result.code == 2 and result.stderr.startswith(text)


def test_what_needs_another_gate_is_refused_by_its_older_name_too() -> None:
    _, text = error("--experimental-enable-lease-checkpoint-persist")
    assert text == "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint"
