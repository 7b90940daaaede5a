"""The generated reference pages are current and complete, and the manual names only real flags and metrics."""

import re
from types import SimpleNamespace

import pytest

import kvorum.embed
from kvorum.ctl.commands import ROOT as CTL
from kvorum.gateway.command import ROOT as GATEWAY
from kvorum.node.flags.gates import GATES
from kvorum.node.flags.table import FLAGS
from kvorum.node.links.stats import SERIES as MEMBER_SERIES
from kvorum.proxy.metrics.definitions import SERIES as PROXY_SERIES
from kvorum.proxy.server.command import ROOT as PROXY
from kvorum.tools.backup.metrics import BackupCollector
from kvorum.utl.command import ROOT as UTL
from ops.reference.__main__ import FOLDER, PAGES, render
from ops.reference.client import INTERNALS
from ops.reference.markdown import prose

OPERATIONS = "".join(page.read_text() for page in (FOLDER.parent / "operations").glob("*.md"))
SNAPSHOT_SERIES = re.findall(r"# TYPE (\w+)", (FOLDER.parents[1] / "ops/systemd/kvorum-snapshot").read_text())


def section(page, heading):
    """The text from a heading to the next one of the same level."""
    return (FOLDER / page).read_text().split(f"\n{heading}\n")[1].split(f"\n{heading.split()[0]} ")[0]


def row_names(text):
    return set(re.findall(r"^\| `(?:-\w, )?(?:--)?([\w-]+)`", text, re.MULTILINE))


def flags(command):
    return {flag.name for flag in command.flags}.union(
        *(flags(subcommand) for subcommand in command.commands if not subcommand.hidden)
    )


@pytest.mark.parametrize("name", PAGES)
def test_generated_page_is_up_to_date(name):
    assert (FOLDER / name).read_text().splitlines() == render(name).splitlines(), "run: python -m ops.reference"


def test_every_flag_is_listed():
    assert row_names(section("flags.md", "## kvorum")) == {*FLAGS, *GATES}
    for title, root in {"gRPC proxy": PROXY, "TCP gateway": GATEWAY, "kvorumctl": CTL, "kvorumutl": UTL}.items():
        assert row_names(section("flags.md", f"## {title}")) == flags(root)


def test_every_metric_is_listed():
    assert row_names(section("metrics.md", "## Member")) == set(MEMBER_SERIES)
    assert row_names(section("metrics.md", "## gRPC proxy")) == set(PROXY_SERIES)


@pytest.mark.parametrize("module", [kvorum, kvorum.embed], ids=lambda module: module.__name__)
def test_every_public_name_and_member_is_listed(module):
    """The generator reads the source, so this compares it with the classes at run time."""
    for name in module.__all__:
        text = section("client.md", f"### {module.__name__}.{name}")
        value = getattr(module, name)
        if isinstance(value, type):
            bases = [value] if issubclass(value, Exception) else value.__mro__
            members = {member for base in bases if base.__module__.startswith("kvorum") for member in vars(base)}
            listed = set(re.findall(r"^(?:- `|#### \w+\.)(\w+)", text, re.MULTILINE))
            for twin, names in re.findall(r"\[(\w+)\]\(#kvorum\w+\): (.*)", text):
                listed |= set(re.findall(r"\w+", names)) & set(dir(getattr(module, twin)))
            internals = INTERNALS.get(name, set())
            assert {member for member in members if member[0] != "_"} - internals <= listed, name
            assert not internals & listed, name


def test_operations_pages_mention_only_existing_flags_and_metrics():
    metrics = {name.removesuffix("_bucket") for name in re.findall(r"\b(?:etcd|kvorum|grpc)_\w+", OPERATIONS)}
    follower = SimpleNamespace(
        writer=None, own_verifier=None, keyspaces=(), gaps=0, source_errors=0, store_retries=SimpleNamespace(errors=0)
    )
    follower.rejected_logins, follower.space = 0, SimpleNamespace(is_full=False)
    instance = SimpleNamespace(backup=follower, state=None)
    metrics -= {sample.name for family in BackupCollector(instance).collect() for sample in family.samples}
    metrics -= {*PROXY_SERIES, *SNAPSHOT_SERIES}
    assert metrics - set(MEMBER_SERIES) == {"kvorum_replicator_"}  # a prefix of kvorumctl's metrics
    of_other_programs = {"workdir"}
    assert set(re.findall(r"`--([\w-]+)[`= ]", OPERATIONS)) - row_names(render("flags.md")) == of_other_programs


def test_markup_is_escaped_outside_code_spans():
    assert prose("<name> is *\n or a|b_c, `<x>`") == "&#60;name> is &#42; or a&#124;b_c, `<x>`"
