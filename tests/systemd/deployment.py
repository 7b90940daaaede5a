"""The six machines of docs/operations/deployment.md: deployed by the installer, or by an earlier release's manual."""

import re
import subprocess
import time
from pathlib import Path

from tests.systemd.machines import HOME, at_once, eventually

UNITS = {"member": "kvorum", "proxy": "kvorum-proxy", "gateway": "kvorum-gateway", "backup": "kvorum-backup"}
BACKUP = "/var/lib/kvorum-backup/main"
CREATE_KEYS = "(umask 077; openssl rand -base64 32 > backup.keys)"
RESTARTS = (
    "Scheduled restart job|the (member|proxy) failed|process reported a failure|; restarting|a worker exited|Traceback"
)


class Deployment:
    def __init__(self, machines):
        self.machines = machines
        self.members, self.proxies, self.client = machines[:3], machines[3:5], machines[5]
        self.first = machines[0]
        self.join = ",".join(map(str, self.members))
        self.commands = []
        """Everything that the operator has typed."""
        self.version = ""
        """The release that all services should run."""
        self.flags = {
            **{(m, "member"): f"--address {m} --join {self.join} --cluster-secret cluster.pem" for m in self.members},
            **{
                (proxy, "proxy"): f"--address {proxy} --join {self.first},{machines[1]} --credentials proxy{index}/"
                for index, proxy in enumerate(self.proxies)
            },
            (self.client, "gateway"): "--endpoints " + ",".join(f"{proxy}:23790" for proxy in self.proxies),
            (self.first, "backup"): f"--to {BACKUP} --encryption-key-file backup.keys",
        }
        """By machine and role, for every service."""

    # The operator's commands.

    def type(self, machine, command):
        self.commands.append(command)
        started_at = time.monotonic()
        output = machine.run(f"exec 2>&1; {command}")
        print(f"{machine}# {command}  ({time.monotonic() - started_at:.0f} s)\n{output}".strip())

    def copy(self, path, to):
        self.commands.append(f"scp -r {path} {to}:")
        self.first.copy(path, to)

    def source(self, path):
        self.type(self.first, f". {path}")
        self.first.profile += f"\n. {path}"

    def install(self, machine, role, flags=None):
        self.type(machine, f"kvorum-{self.version}/bin/kvorum install {role} {flags or self.flags[machine, role]}")

    def upgrade(self, version, program=None):
        command = f"{program or f'kvorum-{version}/bin/kvorum'} upgrade"
        at_once(lambda member: self.type(member, command), self.members)
        for machine in (*self.proxies, self.client):
            self.type(machine, command)
        self.version = version

    def issue_proxy(self, name, to):
        self.type(self.first, f"kvorumctl secret issue cluster.pem {name} --proxy --host {to},127.0.0.1 --out {name}/")
        self.copy(name, to)

    def add_tenant(self):
        self.type(self.first, "kvorumctl keyspace create shop --quota=1GiB --auto-compaction-retention=8h")
        self.type(self.first, "kvorumctl secret issue cluster.pem shop-app --tenant shop --out shop/")
        self.copy("shop", self.client)

    # Releases.

    def unpack(self, archive, version):
        """Unpacks the archive on each machine as this version, which need not be its own."""
        script = f"mkdir kvorum-{version}; cd kvorum-{version}; tar -xz --strip-components=1"
        if version != version_of(archive):
            script += f"""
                package=$(python/bin/python3 -I -c 'import kvorum; print(kvorum.__path__[0])')
                sed -i '/^__version__/s/".*"/"{version}"/' "$package/__init__.py"
                rm -f "$package"/__pycache__/__init__.*
                python/bin/python3 -I -m compileall -q --invalidation-mode checked-hash "$package/__init__.py" """
        data = archive.read_bytes()
        for output in at_once(lambda machine: machine.run(f"{script}\nbin/kvorum --version", data), self.machines):
            assert version in output, output

    def deploy(self, version):
        self.version = version
        self.type(self.first, f"kvorum-{version}/bin/kvorumctl secret create cluster.pem")
        for member in self.members[1:]:
            self.copy("cluster.pem", member)
        for member in self.members:
            self.install(member, "member")
        self.source("/etc/kvorum/root/env")
        self.type(self.first, "kvorumctl cluster init")
        for index, proxy in enumerate(self.proxies):
            self.issue_proxy(f"proxy{index}", proxy)
            self.install(proxy, "proxy")
        self.install(self.client, "gateway")
        self.add_tenant()
        self.type(self.first, CREATE_KEYS)
        self.install(self.first, "backup")

    def deploy_by_hand(self, commit):
        """Follows install.md, deployment.md and backup.md of that release."""
        first = self.first
        source = subprocess.check_output(["git", "archive", commit], cwd=Path(__file__).parents[2])
        install = """mkdir kvorum; tar -x -C kvorum
            /usr/bin/python3 -m venv /opt/kvorum
            /opt/kvorum/bin/pip install ./kvorum
            useradd --system kvorum
            units=$(echo /opt/kvorum/lib/python3*/site-packages/kvorum/systemd)
            cp $units/*.{service,timer} /etc/systemd/system/
            install $units/kvorum-snapshot /opt/kvorum/bin/
            install -D --mode=644 $units/member.yaml /etc/kvorum/member.yaml"""
        at_once(lambda machine: machine.run(install, source), self.machines)
        first.profile = "export PATH=/opt/kvorum/bin:$PATH"
        endpoints = ",".join(f"https://{member}:2379" for member in self.members)
        issue_root = f"kvorumctl secret issue cluster.pem root --endpoints={endpoints} --out"
        first.run(f"kvorumctl secret create cluster.pem; {issue_root} root/")
        for member in self.members[1:]:
            self.copy("cluster.pem", member)
        for member in self.members:
            member.run(f"""settings=/etc/kvorum/member.yaml
                sed -i 's/^address: .*/address: {member}/; s/^join: .*/join: {self.join}/' $settings
                printf '%s\\n' 'enable-auth: true' 'listen-metrics-urls: http://{member}:2381' >> $settings
                install --owner=kvorum --mode=400 cluster.pem /etc/kvorum/
                systemctl enable --now --no-block kvorum""")
        self.source(f"{HOME}/root/env")
        first.run("kvorumctl cluster init --wait=2m")
        for index, proxy in enumerate(self.proxies):
            self.issue_proxy(name := f"proxy{index}", proxy)
            flags = self.flags[proxy, "proxy"].replace(f"{name}/", f"/etc/kvorum/{name}")
            proxy.run(f"""cp -r {name} /etc/kvorum/; chown -R kvorum /etc/kvorum/{name}
                echo 'FLAGS={flags} --metrics-addr=http://{proxy}:23791' > /etc/kvorum/proxy.env
                systemctl enable --now kvorum-proxy""")
        flags = "--listen-addr=127.0.0.1:23790 " + self.flags[self.client, "gateway"].replace(" ", "=")
        self.client.run(f"echo 'FLAGS={flags}' > /etc/kvorum/gateway.env; systemctl enable --now kvorum-gateway")
        self.add_tenant()
        flags = f"--to={BACKUP} --encryption-key-file=/etc/kvorum/backup.keys --listen-metrics={first}:2383"
        first.run(f"""{CREATE_KEYS}; {issue_root} /etc/kvorum/pki
            cp backup.keys /etc/kvorum/; chown -R kvorum /etc/kvorum/pki /etc/kvorum/backup.keys
            sed 's/^export //' /etc/kvorum/pki/env > /etc/kvorum/backup.env
            echo 'FLAGS={flags}' >> /etc/kvorum/backup.env
            systemctl enable --now kvorum-backup
            (umask 077; sed 's/^export //' /etc/kvorum/pki/env > /etc/kvorum/snapshot.env)
            systemctl enable --now kvorum-snapshot.timer""")

    # Checks.

    def invocations(self):
        return {(machine, role): machine.show(UNITS[role], "InvocationID") for machine, role in self.flags}

    def member_ids(self):
        rows = [line.split(", ") for line in self.first.run("kvorumctl member list").splitlines()]
        assert [(row[1], row[5]) for row in rows] == [("started", "false")] * 3, f"not three voters: {rows}"
        return {row[2]: row[0] for row in rows}

    def assert_healthy(self):
        eventually(self.member_ids)
        eventually(lambda: self.first.run("kvorumctl cluster status"))
        for machine, role in self.flags:
            state = [machine.show(UNITS[role], name) for name in ("ActiveState", "UnitFileState", "NRestarts")]
            assert state == ["active", "enabled", "0"], (machine, role, state)
            # A planned restart resets NRestarts, which also omits the restarts within a service.
            log = machine.run(f"journalctl --quiet --since=@$(cat started) --unit={UNITS[role]}")
            restarts = [line for line in log.splitlines() if re.search(RESTARTS, line)]
            assert log and not restarts, (machine, role, restarts)

    def assert_release(self):
        for machine, role in self.flags:
            processes = f"/sys/fs/cgroup{machine.show(UNITS[role], 'ControlGroup')}/cgroup.procs"
            programs = machine.run(f"for pid in $(cat {processes}); do readlink /proc/$pid/exe || true; done").split()
            is_expected = [program.startswith(f"/opt/kvorum-releases/{self.version}-") for program in programs]
            assert is_expected and all(is_expected), (machine, role, self.version, programs)
        for member in self.members:
            metrics = member.run(f"curl --silent --fail http://{member}:2381/metrics | grep ^kvorum_version")
            assert f'version="{self.version}"' in metrics, (member, metrics)
        for machine in self.machines:
            assert self.version in machine.run("/usr/local/bin/kvorum --version"), machine

    def assert_backup_is_current(self):
        revision = re.search(r'"Revision" : (\d+)', self.first.run("kvorumctl put marker '' --write-out=fields"))[1]
        backup = f"--from={BACKUP} --encryption-key-file=backup.keys"
        eventually(lambda: self.first.run(f"kvorumctl backup export {backup} --to-revision={revision} {revision}.db"))
        self.type(self.first, f"kvorumctl backup verify {backup}")

    def assert_timer_saves_a_snapshot(self):
        before = self.first.run("ls /var/lib/kvorum-snapshots || true")
        self.first.run("systemctl is-active kvorum-snapshot.timer; systemctl start kvorum-snapshot")
        assert self.first.run("ls /var/lib/kvorum-snapshots") != before


def version_of(archive):
    return archive.name.split("-")[1]
