"""The manual's renderer reloads a real nginx without a failed request, also around an outage of the cluster."""

import re
import shutil
import subprocess
import threading
from contextlib import ExitStack, contextmanager
from urllib.request import ProxyHandler, build_opener

import pytest

from kvorum.embed.ports import Port
from tests.commands import kvorumctl_command
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [
    pytest.mark.live,
    pytest.mark.full,
    pytest.mark.always,
    pytest.mark.skipif(not shutil.which("nginx"), reason="needs nginx"),
]

MAIN = """\
daemon off; pid nginx.pid; error_log error.log;
events {}
http {
    access_log off; client_body_temp_path tmp; proxy_temp_path tmp;
    fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
    include conf.d/*.conf;
}
"""
SITE = """\
server {
    {{ keys["/config/listen"] }};
    location / { return 200 "{{ (keys["/config/page"] | from_json).text }}"; }
}
"""


class Visitor(threading.Thread):
    """Requests the page in a loop, each time on a new connection."""

    def __init__(self, port):
        super().__init__()
        self.url, self.texts, self.errors, self.stopped = f"http://127.0.0.1:{port}/", [], [], threading.Event()

    def get(self):
        with build_opener(ProxyHandler({})).open(self.url, timeout=DEADLINE_S) as response:
            return response.read().decode()

    def run(self):
        while not self.stopped.wait(0.005):
            try:
                self.texts.append(self.get())
            except OSError as error:
                self.errors.append(error)

    def wait_for(self, text):
        seen = len(self.texts)
        wait_for(lambda: self.texts[seen:][-20:] == [text] * 20)


@contextmanager
def running(command, home):
    with (home / "log").open("ab") as log, subprocess.Popen(command, cwd=home, stdout=log, stderr=log) as process:
        try:
            yield process
        finally:
            process.terminate()


@pytest.fixture
def port():
    with Port() as reserved:
        yield reserved.number


def is_serving(visitor):
    try:
        return visitor.get()
    except OSError:
        return False


@pytest.mark.rotating
def test_nginx_serves_through_a_change_a_bad_value_an_outage_and_a_start_during_it(tmp_path, port):
    site = tmp_path / "conf.d" / "site.conf"
    site.parent.mkdir()
    (tmp_path / "nginx.conf").write_text(MAIN)
    (tmp_path / "site.j2").write_text(SITE)
    nginx = f"nginx -p {tmp_path} -c nginx.conf -e stderr"
    render = f"render /config/ --template=site.j2:{site} --check='{nginx} -t' --cache=cache"
    follow = f"{render} --reload='{nginx} -s reload && echo >> reloads' --delay=50ms --command-timeout=1s"

    def logged(text):
        wait_for(lambda: re.search(text, (tmp_path / "log").read_text()))

    visitor = Visitor(port)
    with start_kvorum() as member, member.client() as db, ExitStack() as stack:
        db.put("/config/listen", f"listen 127.0.0.1:{port}")
        db.put("/config/page", '{"text": "one"}')
        subprocess.run(kvorumctl_command(member, f"{render} --once"), cwd=tmp_path, check=True)
        stack.enter_context(running(nginx.split(), tmp_path))
        wait_for(lambda: is_serving(visitor))
        visitor.start()
        stack.callback(visitor.join)
        stack.callback(visitor.stopped.set)

        with running(kvorumctl_command(member, follow), tmp_path):
            db.put("/config/page", '{"text": "two"}')
            visitor.wait_for("two")
            good = site.read_text()
            db.put("/config/page", '{"text": ')
            logged("site.j2, line 3: invalid JSON")
            db.put("/config/listen", f"lisen 127.0.0.1:{port}")
            db.put("/config/page", '{"text": "three"}')
            logged('-t exited with 1: .*unknown directive "lisen"')
            wait_for(lambda: site.read_text() == good)
            visitor.wait_for("two")
            db.put("/config/listen", f"listen 127.0.0.1:{port}")
            visitor.wait_for("three")
            member.stop()
            visitor.wait_for("three")

        site.unlink()
        with running(kvorumctl_command(member, follow), tmp_path):
            logged("starting from a cache")
            wait_for(lambda: (tmp_path / "reloads").read_text() == "\n" * 3)
            visitor.wait_for("three")
            member.start()
            db.put("/config/page", '{"text": "four"}')
            visitor.wait_for("four")
    assert not visitor.errors and set(visitor.texts) <= {"one", "two", "three", "four"}
