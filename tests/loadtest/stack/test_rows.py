"""The short form of `make stack`. It asserts losses, not pauses."""

import pytest

from loadtest.harness.network import unavailable_reason
from loadtest.stack.__main__ import main


@pytest.mark.root
@pytest.mark.full
@pytest.mark.timed
@pytest.mark.parametrize("row", ["roll-proxies", "hang-proxy", "cut-leader", "cut-proxy-from-members"])
def test_single_fault_causes_no_loss(row, tmp_path):
    if reason := unavailable_reason():
        pytest.skip(reason)
    assert main([row, f"--logs={tmp_path}"]) == 0, (tmp_path / row / "row.log").read_text()


def test_unknown_row_is_rejected_with_the_known_ones(capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["hang-gateway"])
    assert "hang-proxy" in capsys.readouterr().err
