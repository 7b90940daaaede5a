"""Templates and directories get keys as data, and fail instead of producing a wrong file."""

import json
from pathlib import PurePosixPath

import pytest

from kvorum.ctl.subcommands.fleet import templates
from kvorum.ctl.subcommands.fleet.failure import RenderFailed
from kvorum.ctl.subcommands.fleet.templates import Template
from kvorum.ctl.subcommands.fleet.tree import files_of
from kvorum.tools.log import Log


def registration(address, metadata=None):
    return json.dumps({"Op": 0, "Addr": address, "Metadata": metadata}).encode()


BOMB = "a0: &a0 [x, x]\n" + "".join(f"a{n}: &a{n} [*a{n - 1}, *a{n - 1}]\n" for n in range(1, 40))
VALUES = {
    b"/c/mode": b"fast",
    b"/c/json": b'{"port": 80, "name": "<\xc3\xa9>"}',
    b"/c/yaml": b"hosts: [a, b]",
    b"/c/bad": b"{secret: [",
    b"/c/bomb": BOMB.encode(),
    b"/c/code": b"{{ 7 * 7 }} {% include 'x' %} $(id)",
    b"/c/binary": b"\xff\x00\r\n",
    b"/c/hosts/b": b"2",
    b"/c/hosts/a": b"1",
    b"web/two": registration("[::1]:81"),
    b"web/one": registration("10.0.0.1:80", {"zone": "a"}),
    b"web/evil": registration("10.0.0.3:80; include /etc/shadow"),
    b"web/other": b"up",
}


@pytest.fixture(autouse=True)
def few_nodes(monkeypatch):
    monkeypatch.setattr(templates, "MAX_YAML_NODES", 1000)


@pytest.fixture
def warnings():
    return []


@pytest.fixture
def load(tmp_path, warnings):
    def load(text, *, allows_few_instances=False):
        (tmp_path / "t.j2").write_bytes(text if isinstance(text, bytes) else text.encode())
        log = Log(lambda _kind, line: warnings.append(line))
        return Template(tmp_path / "t.j2", [b"/c/", b"web/"], log, allows_few_instances=allows_few_instances)

    return load


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("{{ keys['/c/mode'] }}\n", b"fast\n"),
        ("\ufeff{{ keys['/c/mode'] }}", b"fast"),
        ("{{ keys.get('/c/none', 'slow') }} {{ keys['/c/none'] | default(1) }}", b"slow 1"),
        ("{{ (keys | under('/') | under('c/hosts/')).a }} {{ '/c/none' in keys }}", b"1 False"),
        ("{{ keys['/c/code'] }}", VALUES[b"/c/code"]),
        ("{{ keys['/c/binary'] }}", VALUES[b"/c/binary"]),
        ("{{ (keys['/c/json'] | from_json).port }}", b"80"),
        ("{{ keys['/c/json'] | from_json | to_json }}", VALUES[b"/c/json"]),
        ("{{ keys['/c/yaml'] | from_yaml | to_yaml }}", b"hosts:\n- a\n- b"),
        ("{{ 'no' | to_yaml }} {{ 'a' | to_yaml }}", b"'no' a"),
        (
            "{% for name, value in (keys | under('/c/hosts/')).items() %}{{ name }}={{ value }};{% endfor %}",
            b"a=1;b=2;",
        ),
        (
            "{% for i in keys | instances('web') %}{{ i.name }} {{ i.host }} {{ i.port }};{% endfor %}",
            b"one 10.0.0.1 80;two ::1 81;",
        ),
        ("{{ (keys | instances('web', min=2))[0].metadata.zone }}", b"a"),
        ("{{ (keys | instances('web') | to_json | from_json)[1].address }}", b"[::1]:81"),
    ],
)
def test_template_renders_values_as_text(load, text, expected):
    assert load(text).render(VALUES) == expected


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("\n{{ keys['/c/none'] }}", "t.j2, line 2: there is no key '/c/none'"),
        ("{{ (keys | under('/c/'))['items'] }}", "there is no key 'items'"),
        ("{{ keys['/c/none'] | from_json }}", "there is no key '/c/none'"),
        ("{{ [keys['/c/none']] | to_json }}", "there is no key '/c/none'"),
        ("{{ [keys['/c/none']] }}", "there is no key '/c/none'"),
        ("{{ ('{\"items\": 5}' | from_json).items }}", 'write ["items"]'),
        ("{{ keys['/c/bad'] | from_json }}", "invalid JSON"),
        ("{{ keys['/c/bad'] | from_yaml }}", "invalid YAML"),
        ("{{ keys['/c/bomb'] | from_yaml }}", "aliases expanded"),
        ("{{ keys | instances('web', min=3) }}", "has 2 instances, and the template requires 3"),
        ("{{ keys | instances('db', min=0) }}", "needs db/ among"),
        ("{{ keys.get('/d/mode', 'slow') }}", "outside the command's prefixes"),
        ("{{ keys['/d/mode'] | default('slow') }}", "outside the command's prefixes"),
        ("{{ '/d/mode' in keys }}", "outside the command's prefixes"),
        ("{{ keys | under('/d/') }}", "outside the command's prefixes"),
        ("{% include 'missing.j2' %}", "missing.j2"),
        ("\n\n{% if %}", "line 3"),
        ("x".encode("utf-16"), "must be UTF-8"),
    ],
)
def test_failure_names_its_cause_without_the_value(load, text, cause):
    with pytest.raises(RenderFailed) as raised:
        load(text).render(VALUES)
    assert cause in str(raised.value) and "secret" not in str(raised.value)


def test_flag_allows_fewer_instances(load):
    assert load("{{ keys | instances('web') | length }}", allows_few_instances=True).render({}) == b"0"


@pytest.mark.parametrize(
    "metadata", ['"\\ud800"', '{"\\udc80": 1}', "[" * 2000 + "]" * 2000], ids=["value", "key", "deep"]
)
def test_unusable_metadata_leaves_out_only_its_instance(load, metadata):
    values = {
        b"web/a": registration("a:1", {"z": ["é"]}),
        b"web/b": b'{"Addr": "b:1", "Metadata": %b}' % metadata.encode(),
    }
    template = load("{% for i in keys | instances('web') %}{{ i.metadata | to_json }}{% endfor %}")
    assert template.render(values) == '{"z": ["é"]}'.encode()


def test_each_skipped_instance_is_logged_once(load, warnings):
    template = load("{{ keys | instances('web') | length }}")
    assert template.render(VALUES) == template.render(VALUES) == b"2"
    assert [line.split('"')[1] for line in warnings] == ["web/evil", "web/other"]


@pytest.mark.parametrize(
    ("prefixes", "key", "path"),
    [
        ([b"/c/"], b"/c/a/b", "a/b"),
        ([b"c/"], b"c/..a", "..a"),
        ([b"/c"], b"/c/a", "c/a"),
        ([b"/c/a/", b"/c/b/"], b"/c/a/x", "a/x"),
        ([b"/c/", b"web/"], b"/c/x", "c/x"),
        ([b"/c/", b"web/"], b"web/x", "web/x"),
    ],
)
def test_key_becomes_a_path_below_the_shared_folder(prefixes, key, path):
    assert files_of({key: b"v", prefixes[0] + b"folder/": b""}, prefixes) == {PurePosixPath(path): b"v"}


@pytest.mark.parametrize(
    "keys",
    [
        *([b"/c/" + name] for name in (b"../x", b"a/../../x", b"..", b".", b"/etc/x", b"a//b", b"a\0", b"a/", b"")),
        [b"/c/" + b"x" * 256],
        [b"/c/" + b"x/" * 200 + b"x"],
        [b"/c/a", b"/c/a/b"],
    ],
)
def test_key_that_is_no_safe_path_fails(keys):
    with pytest.raises(RenderFailed):
        files_of(dict.fromkeys(keys, b"v"), [b"/c/"])
