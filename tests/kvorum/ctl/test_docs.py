"""The examples of docs/tools.md, and the command lines of all pages."""

import re
import shlex
from contextlib import closing
from pathlib import Path

import pytest

from kvorum import Client, Put
from kvorum.base.cli.commands import parse_command_line
from kvorum.base.cli.flags import HelpRequested
from kvorum.ctl.commands import ROOT as CTL
from kvorum.utl.command import ROOT as UTL
from loadtest.harness.launcher import Server
from tests.kvorum.ctl.sessions import BACKGROUND, Shell, sessions
from tests.node.raft.peers.certificates import Authority
from tests.servers import SUBJECT, start_kvorum

pytestmark = pytest.mark.live

REPOSITORY = Path(__file__).parents[3]
PAGE = REPOSITORY / "docs" / "tools.md"
PAGES = (REPOSITORY / "README.md", *sorted((REPOSITORY / "docs").rglob("*.md")))

KEYS = ("cfg/mode", "cfg/limits/cpu", "cfg/limits/disk", "cfg/limits/memory", *(f"jobs/{n:04}" for n in range(1, 1201)))
"""The keys that the examples assume."""


@pytest.fixture(scope="module")
def servers():
    with start_kvorum() as server, start_kvorum() as other:
        yield server, other


@pytest.mark.slow
@pytest.mark.parametrize("session", sessions(PAGE), ids=lambda session: session.split()[2])
def test_shell_sessions_in_tools_manual_print_the_documented_output(servers, tmp_path, session):
    server, other = servers
    with Client(server.address) as db, Client(other.address) as mirror:
        mirror.delete(prefix="")
        db.delete(prefix="")
        for start in range(0, len(KEYS), 100):
            db.txn(then=[Put(key, "1") for key in KEYS[start : start + 100]])
    shell = Shell(server, tmp_path, {"10.1.0.10:2379": other.address, "/usr/local/bin": str(tmp_path)})
    shell.add_program("report", 'test "$ETCD_LOCK_REV" -gt 1')
    shell.replay(session)


@pytest.mark.slow
def test_documented_environment_variables_connect_with_tls_and_auth(tmp_path):
    """The server has TLS and authentication enabled."""
    (script,) = re.findall(r"^```\n(export .*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    authority = Authority(tmp_path, "ca")
    member = authority.certificate("member")
    server = Server(SUBJECT, tmp_path)
    url = f"https://{server.address}"
    server.flags |= {"cert-file": str(member.certificate), "key-file": str(member.key)}
    server.flags |= {"listen-client-urls": url, "advertise-client-urls": url}
    with closing(server):
        server.start()
        replacements = {
            "https://10.0.0.10:2379,https://10.0.0.11:2379": url,
            "/etc/kvorum/pki/ca.pem": str(authority.file),
        }
        shell = Shell(server, tmp_path, replacements)
        settings = "".join(re.findall("export .*\n", script))
        shell.run(f"{settings} kvorumctl user add root:secret; kvorumctl auth enable")
        assert url in shell.run(script, stdin="secret\n")


def command_lines(page):
    """The command lines of a page, from its code blocks and its inline code."""
    text = re.sub(r"(?m)^ +", "", page.read_text()).replace("\\\n", " ")
    blocks = re.findall(r"^```\w*\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    found = [
        line
        for block in blocks
        for line in re.findall(r"^(?:\$ )?((?:kvorum|etcd)(?:ctl|utl) .*)", block, re.MULTILINE)
    ]
    prose = re.sub(r"^```.*?^```", "", text, flags=re.MULTILINE | re.DOTALL)
    return found + re.findall(r"`((?:kvorum|etcd)(?:ctl|utl) [^`]*)`", prose)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_command_line_in_the_docs_parses(page):
    for line in command_lines(page):
        name, *arguments = shlex.split(BACKGROUND.sub("", line), comments=True)
        try:
            invocation = parse_command_line(CTL if name.endswith("ctl") else UTL, arguments)
        except HelpRequested:
            continue
        assert invocation.command.run or not invocation.flags.arguments, line


@pytest.mark.slow
def test_every_flag_named_in_tools_manual_exists():
    """Covers the flags that docs/tools.md mentions without a command."""

    def flags(command):
        return {flag.name for flag in command.flags}.union(*map(flags, command.commands))

    named = {
        name for code in re.findall("`([^`]+)`", PAGE.read_text()) for name in re.findall(r"(?<!\S)--([\w-]+)", code)
    }
    assert named - flags(CTL) - flags(UTL) == {"help"}
