"""A real etcd cluster under mTLS, with one usual layout on each machine, and Go clients that write and watch."""

import json
from itertools import pairwise

from loadtest.cutover.check import select
from loadtest.generators.go_load import build
from loadtest.harness.launcher import etcd_tool
from tests.systemd.machines import HOME, at_once, eventually

SSL = "/etc/ssl/etcd/ssl"
ETCD_FILES = "/etc/etcd* /etc/ssl/etcd /var/lib/etcd* /usr/local/bin/etcd* /etc/systemd/system/{etcd,consumer}*"
APP = "--cacert=ca.pem --cert=app.pem --key=app-key.pem"

ISSUE = """issue() {
    openssl req -newkey rsa:2048 -nodes -keyout $1-key.pem -subj /CN=$1 2> /dev/null |
        openssl x509 -req -CA ca.pem -CAkey ca-key.pem -days 200 -out $1.pem 2> /dev/null -extfile <(printf '%s\\n' \
        keyUsage=${3:-digitalSignature,}keyEncipherment extendedKeyUsage=serverAuth,clientAuth subjectAltName=$2)
}"""

FILL = b"""
import os, sys, kvorum
from kvorum.client import api
from kvorum.pb.rpc_pb2 import PutRequest, RequestOp, TxnRequest
with kvorum.Client(sys.argv[1], tls=kvorum.TLS("ca.pem", "app.pem", "app-key.pem"), timeout=60) as db:
    for batch in range(int(sys.argv[2])):
        puts = [PutRequest(key=b"bulk/%d/%d" % (batch, each), value=os.urandom(1000)) for each in range(100)]
        db.call(api.TXN, TxnRequest(success=[RequestOp(request_put=put) for put in puts]))
"""


def _kubespray(flags):
    lines = "".join(f"ETCD_{name.upper().replace('-', '_')}={value}\n" for name, value in flags.items())
    service = "User=root\nEnvironmentFile=/etc/etcd.env\nExecStart=/usr/local/bin/etcd"
    return service, "/etc/etcd.env", f"{lines}ETCD_PROXY=off\nETCDCTL_KEY={SSL}/admin-key.pem\n"


def _wrapper(flags):
    """RHEL's package has this wrapper, and Debian's has such a variable."""
    words = " ".join(f"--{name} {value}" if value != "true" else f"--{name}" for name, value in flags.items())
    start = 'ExecStart=/bin/bash -c "GOMAXPROCS=$(nproc) nice -n 1 ionice -c 2 -n 3 /usr/local/bin/etcd $DAEMON_ARGS"'
    return f"User=etcd\nEnvironmentFile=-/etc/etcd.conf\n{start}", "/etc/etcd.conf", f'DAEMON_ARGS="{words}"\n'


def _config_file(flags):
    tls = ("cert-file", "key-file", "trusted-ca-file", "client-cert-auth")
    settings = {name: value for name, value in flags.items() if name.removeprefix("peer-") not in tls}
    for section, prefix in (("client", ""), ("peer", "peer-")):
        settings[f"{section}-transport-security"] = {name: flags[prefix + name] for name in tls}
    if hostname := settings.pop("client-cert-allowed-hostname", None):  # etcd has no such key.
        settings["client-transport-security"]["client-cert-allowed-hostname"] = hostname
    text = json.dumps(settings).replace('"true"', "true").replace('"3221225472"', "3221225472")
    return "User=etcd\nExecStart=/usr/local/bin/etcd --config-file /etc/etcd.yaml", "/etc/etcd.yaml", text


class EtcdSite:
    def __init__(self, members, client):
        self.members, self.client = members, client
        self.hosts = ",".join(f"IP:{host}" for host in (*members, "127.0.0.1"))

    def urls(self, port):
        return ",".join(f"https://{member}:{port}" for member in self.members)

    def deploy(self):
        for machine in (*self.members, self.client):
            found = machine.run(f"ls -d {ETCD_FILES} 2> /dev/null || true; getent passwd etcd || true")
            assert not found, f"{machine} already has etcd, which this test would delete:\n{found}"
        self.client.run(f"""{ISSUE}
            openssl req -x509 -newkey rsa:2048 -nodes -keyout ca-key.pem -out ca.pem -days 400 \
                -subj /CN=etcd-ca 2> /dev/null
            for name in member admin root app; do issue $name {self.hosts}; done""")
        self.client.run("cat > etcdctl; chmod +x etcdctl", etcd_tool("etcdctl").read_bytes())
        at_once(self._deploy_member, range(3))
        eventually(lambda: self.etcdctl("endpoint health"), 30)

    def _deploy_member(self, index):
        member = self.members[index]
        files = {"cert-file": "member.pem", "key-file": "member-key.pem", "trusted-ca-file": "ca.pem"}
        tls = {name: f"{SSL}/{file}" for name, file in files.items()} | {"client-cert-auth": "true"}
        flags = {
            "name": f"etcd{index}",
            "data-dir": "/var/lib/etcd",
            "listen-client-urls": f"https://{member}:2379,https://127.0.0.1:2379",
            "advertise-client-urls": f"https://{member}:2379",
            "listen-peer-urls": f"https://{member}:2380",
            "initial-advertise-peer-urls": f"https://{member}:2380",
            "listen-metrics-urls": f"http://{member}:2381",
            "initial-cluster": ",".join(f"etcd{at}=https://{each}:2380" for at, each in enumerate(self.members)),
            "quota-backend-bytes": "3221225472",
            **tls,
            **{f"peer-{name}": value for name, value in tls.items()},
        }
        member.run("useradd --system etcd")
        flags |= self._prepare(index)
        service, path, settings = (_kubespray, _wrapper, _config_file)[index](flags)
        unit = f"[Service]\nType=notify\nNotifyAccess=all\nRestart=always\n{service}\n"
        consumer = "[Unit]\nRequires=etcd.service\n[Service]\nExecStart=sleep infinity\n"
        for name, text in (("etcd", unit), ("consumer", consumer)):
            install = "[Install]\nWantedBy=multi-user.target\n"
            member.run(f"cat > /etc/systemd/system/{name}.service", (text + install).encode())
        member.run(f"cat > {path}", settings.encode())
        member.run("cat > /usr/local/bin/etcd; chmod +x /usr/local/bin/etcd", etcd_tool("etcd").read_bytes())
        self.client.copy("ca.pem {member,admin,root}*.pem", member)
        member.run(f"""install -d -o etcd -m 700 /var/lib/etcd {SSL}
            install -o etcd -m 600 *.pem {SSL}; systemctl enable --now --no-block etcd consumer 2> /dev/null""")

    def _prepare(self, index):
        """Prepares a machine before etcd's first start, and returns further flags."""
        return {}

    def remove(self):
        self.client.run("systemctl stop writer watcher || true")
        for member in self.members:
            member.run(f"systemctl disable --now consumer etcd 2>&1; rm -rf {ETCD_FILES}; userdel etcd")

    def etcdctl(self, arguments, endpoints=""):
        return self.client.run(f"./etcdctl {APP} --endpoints={endpoints or self.urls(2379)} {arguments}")

    def fill(self, python, megabytes):
        self.client.run(f"{python} - https://{self.members[0]}:2379 {megabytes * 10}", FILL)

    def start_clients(self, endpoints):
        """The watcher resumes after its last event, because etcdctl exits if its member has no leader."""
        ctl = f"./etcdctl {APP} --endpoints={endpoints} --command-timeout=1s --dial-timeout=1s"
        scripts = {
            "writer": f"""for ((n = 0; ; n++)); do
                {ctl} put app/$n x > /dev/null && echo $n $EPOCHREALTIME >> written; sleep 0.1; done""",
            "watcher": f"""touch events; while sleep 0.2; do
                last=$(grep -o '"mod_revision":[0-9]*' events | tail -1 | cut -d: -f2)
                {ctl} watch --prefix app/ --rev=$((last + 1)) -w json >> events; done""",
        }
        for name, script in scripts.items():
            start = f"systemd-run --quiet --collect --unit={name} --working-directory={HOME} bash {name}.sh"
            self.client.run(f"cat > {name}.sh; {start}", script.encode())
        self.check_clients(endpoints)

    def check_clients(self, endpoints=""):
        """Asserts that writes succeed, and that each was stored and watched once. Returns the longest pause."""
        count = int(self.client.run("touch written; wc -l < written"))

        def writes():
            lines = [line.split() for line in self.client.run("cat written").splitlines()]
            assert len(lines) > count + 2, "no write succeeds"
            return lines

        written = eventually(writes)
        stored = json.loads(self.etcdctl("get --prefix app/ -w json", endpoints))["kvs"]
        names = self.etcdctl("get --prefix app/ --keys-only", endpoints).split()
        assert {f"app/{number}" for number, _ in written} <= set(names)
        expected = sorted((kv["mod_revision"], kv["key"]) for kv in stored)

        def check_events():
            responses = map(json.loads, self.client.output("cat events").split(b"\n")[:-1])
            events = [event["kv"] for response in responses for event in response["Events"] or ()]
            assert [(kv["mod_revision"], kv["key"]) for kv in events][: len(expected)] == expected

        eventually(check_events)
        self.client.run(": > written")
        return max(float(after[1]) - float(before[1]) for before, after in pairwise(written))


DIRECTIVES = """[Service]
IPAddressDeny=any
IPAddressAllow=localhost {hosts}
Nice=1
IOSchedulingClass=best-effort
IOSchedulingPriority=2
OOMScoreAdjust=100
"""


class HardenedSite(EtcdSite):
    """It has authentication, a token key with a relative path, an IP filter and priorities. The disks are in memory.

    The first etcd's directory is a mount point. The second's is a link to one disk, and its WAL is on another.
    """

    DISKS = (("/var/lib/etcd",), ("/srv/etcd-data", "/srv/etcd-wal"), ())

    def deploy(self):
        super().deploy()
        self.client.run(f"{ISSUE}; issue stranger {self.hosts}")
        for line in (
            *(f"user add {name} --no-password" for name in ("root", "admin", "app")),
            *(f"role add {name}" for name in ("root", "app")),
            "role grant-permission app readwrite '' --prefix",
            *(f"user grant-role {pair}" for pair in ("root root", "admin root", "app app")),
            "auth enable",
        ):
            self.etcdctl(line)

    def _prepare(self, index):
        member = self.members[index]
        directives = DIRECTIVES.format(hosts=" ".join(map(str, (*self.members, self.client))))
        member.run("cd /etc/systemd/system; mkdir etcd.service.d; cat > etcd.service.d/own.conf", directives.encode())
        member.run(
            "cd /etc/systemd/system; mkdir consumer.service.d; cat > consumer.service.d/order.conf",
            b"[Unit]\nAfter=etcd.service\n",
        )
        for disk in self.DISKS[index]:
            member.run(f"mkdir {disk}; mount -t tmpfs -o mode=755 disk {disk}; chown etcd {disk}")
        flags = {"auth-token": f"jwt,sign-method=RS256,priv-key={SSL.removeprefix('/')}/root-key.pem"}
        if index == 1:
            member.run("install -d -o etcd -m 700 /srv/etcd-data/etcd; ln -s /srv/etcd-data/etcd /var/lib/etcd")
            flags["wal-dir"] = "/srv/etcd-wal/wal"
        if index == 2:
            flags["client-cert-allowed-hostname"] = "nobody.example"
        return flags

    def remove(self):
        self.client.run("systemctl stop journal || true")
        for member, disks in zip(self.members, self.DISKS, strict=True):
            member.run("systemctl stop etcd 'kvorum*'")
            for disk in disks:
                member.run(f"umount {disk}; rmdir {disk}")
        super().remove()

    def start_journal(self):
        """Starts one long-lived Go client that lists all members, with a watch, a lease and five writes a second."""
        self.client.run("cat > journal; chmod +x journal", build("journal").read_bytes())
        flags = f"-endpoints={self.urls(2379)} {APP} -name=a -rival=b -ttl=300 -prefix=journal/"
        script = f"(echo connect 0; echo run 0; sleep infinity) | ./journal {flags}"
        self.client.run(f"systemd-run --quiet --collect --unit=journal --working-directory={HOME} sh -c '{script}'")
        eventually(lambda: self.client.run("grep -q acknowledged journal.jsonl"))

    def journal(self):
        return list(map(json.loads, self.client.output("cat journal.jsonl").split(b"\n")[:-1]))

    def await_writes(self, count):
        """Returns the length of the journal once that many more writes have been acknowledged and watched."""
        start = len(self.journal())

        def length():
            journal = self.journal()
            written = {record["key"] for record in select(journal[start:], "acknowledged")}
            watched = {row[0] for record in select(journal, "events") for row in record["rows"]}
            assert len(written & watched) >= count, journal[-5:]
            return len(journal)

        return eventually(length)
