"""Flag names of etcd 3.5 and 3.6 still set the settings that have since been renamed (behaviour S47)."""

import pytest

from kvorum.node.flags import Exit, Start
from kvorum.node.flags.gates import GATES
from kvorum.node.flags.legacy import BECAME_GATES, LEGACY_FLAGS, RENAMED
from kvorum.node.flags.table import FLAGS
from tests.node.flags.parsing import config, error, run


def test_every_legacy_flag_maps_to_current_flag_or_feature_gate() -> None:
    assert set(RENAMED) <= set(FLAGS)
    assert set(BECAME_GATES.values()) <= set(GATES)
    assert not LEGACY_FLAGS.keys() & FLAGS.keys()


def test_legacy_flag_name_sets_renamed_flag() -> None:
    assert config("--experimental-corrupt-check-time=3m").corrupt_check_time_s == 180
    assert config(environ={"ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME": "3m"}).corrupt_check_time_s == 180
    file = {"f.yml": b"experimental-corrupt-check-time: 3000000000"}
    assert config("--config-file=f.yml", files=file).corrupt_check_time_s == 3
    both = config("--experimental-corrupt-check-time=3m", "--corrupt-check-time=4m")
    assert both.corrupt_check_time_s == 240


def test_legacy_boolean_flag_sets_feature_gate() -> None:
    """As Kubernetes' installers start etcd 3.5."""
    on = config("--experimental-initial-corrupt-check=true", "--experimental-watch-progress-notify-interval=5s")
    assert "InitialCorruptCheck" in on.feature_gates and on.watch_progress_notify_interval_s == 5
    assert "InitialCorruptCheck" not in config("--experimental-initial-corrupt-check=false").feature_gates
    environ = {"ETCD_EXPERIMENTAL_COMPACT_HASH_CHECK_ENABLED": "true"}
    both = config("--feature-gates=LeaseCheckpoint=true", environ=environ).feature_gates
    assert {"CompactHashCheck", "LeaseCheckpoint"} <= both
    file = {"f.yml": b"experimental-enable-lease-checkpoint: true"}
    assert "LeaseCheckpoint" in config("--config-file=f.yml", files=file).feature_gates


def test_legacy_flag_logs_its_replacement() -> None:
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
def test_invalid_legacy_value_or_unknown_experimental_flag_exits_2(argument: str, text: str) -> None:
    result = run(argument)
    assert isinstance(result, Exit)
    assert result.code == 2 and result.stderr.startswith(text)


def test_feature_gate_dependency_is_enforced_for_legacy_flag() -> None:
    _, text = error("--experimental-enable-lease-checkpoint-persist")
    assert text == "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint"
