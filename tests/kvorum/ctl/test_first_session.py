"""Runs the first session of the README against a kvorum member."""

import re
from pathlib import Path

import pytest

from tests.kvorum.ctl.sessions import Shell, sessions
from tests.servers import start_kvorum

pytestmark = pytest.mark.live

README = Path(__file__).parents[3] / "README.md"


@pytest.mark.smoke
def test_readme_quick_start_prints_the_documented_output(tmp_path, capsys):
    (session,) = sessions(README)
    (program,) = re.findall(r"```python\n(.*?)```", README.read_text(), re.DOTALL)
    with start_kvorum() as server:
        Shell(server, tmp_path).replay(session)
        exec(compile(program.replace("localhost:2379", server.address), README.name, "exec"), {})
    assert capsys.readouterr().out == "hello\n"
