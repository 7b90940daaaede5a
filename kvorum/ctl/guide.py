"""The sections of `kvorumctl --help`, and an example of each command that etcdctl lacks."""

from typing import Final

from kvorum.base.cli.commands import Command

SECTIONS: Final = {
    "Keys": "get put del txn watch lease tree du",
    "Locks and elections": "lock elect",
    "Fleets": "render register rollout",
    "Cluster": "cluster member endpoint move-leader alarm compaction defrag downgrade",
    "Access and tenants": "secret certificate keyspace user role auth",
    "Diagnosis": "console top client audit",
    "Backup and migration": "backup snapshot revert replica make-mirror migrate",
    "Load tests": "loadtest benchmark check",
    "This tool": "options completion version",
}

EXAMPLES: Final = {
    "tree": "/registry/ --depth=3",
    "du": "/registry/",
    "render": "/config/ --template=app.conf.j2:/etc/app.conf --reload='systemctl reload app'",
    "register": "web agent-7 10.0.0.1:80 --check='curl -fsS localhost/health'",
    "rollout status": "/config/ --wait=2m",
    "cluster init": "--wait=1m",
    "cluster apply": "-f cluster.yaml --dry-run",
    "cluster export": "--endpoints=10.0.0.10:2379",
    "cluster update": "--quota=8GiB --auto-compaction-retention=8h",
    "cluster status": "--can-stop=10.0.0.11",
    "secret create": "cluster.pem",
    "secret issue": "cluster.pem shop-app --tenant=shop --out=shop/",
    "secret renew": "cluster.pem issued/",
    "secret rotate": "cluster.pem",
    "certificate revoke": "agent-7/agent-7.pem",
    "certificate unrevoke": "--name=agent-7",
    "certificate check": "--cert-file=server.pem --key-file=server.key --trusted-ca-file=ca.pem",
    "certificate list": "-w json",
    "keyspace create": "shop --quota=2GiB --auto-compaction-retention=8h",
    "keyspace list": "-w table",
    "keyspace status": "shop",
    "keyspace update": "shop --requests-per-second=500",
    "keyspace delete": "shop",
    "keyspace import": "shop shop.db --auto-compaction-retention=8h",
    "keyspace restore": "shop shop.db",
    "keyspace move": "shop --to=10.0.1.10:2379",
    "keyspace released list": "-w table",
    "keyspace released add": "shop-app",
    "keyspace released lift": "shop-app",
    "console": "--port=8379",
    "top": "--interval=5s",
    "client list": "--watching=/config/",
    "client show": "10.0.0.57:41822",
    "audit": "audit.log --key=/config/ --prefix --since='10 minutes ago'",
    "backup follow": "--to=s3://backups/kvorum",
    "backup list": "--from=s3://backups/kvorum",
    "backup verify": "--from=s3://backups/kvorum",
    "backup export": "backup.db --from=s3://backups/kvorum --to-time='10 minutes ago'",
    "backup forget": "--endpoints=10.0.0.10:2379",
    "revert": "/config/ --prefix --to-revision=1200 --dry-run",
    "replica follow": "--source=10.0.1.10:2379",
    "replica status": "--all-keyspaces",
    "replica cutover": "--source=10.0.1.10:2379 --dry-run",
    "replica abort": "--source=10.0.1.10:2379",
    "replica promote": "--force --dry-run",
    "replica retire": "--endpoints=10.0.1.10:2379",
    "migrate": "--source=http://10.0.1.10:2379 --into=v2 --dry-run",
    "loadtest": "watch_fan_out --find-max --max-p99=100ms",
    "benchmark put": "--total=10000 --clients=64",
    "benchmark range": "--total=10000 --consistency=s",
    "benchmark txn": "--total=10000 --value-size=3000",
    "benchmark watch": "--total=1000 --watchers=100",
}


def arrange(*commands: Command) -> tuple[Command, ...]:
    """The top-level commands in the order of their sections, with their examples."""
    sections = {name: section for section, names in SECTIONS.items() for name in names.split()}
    ordered = sorted(commands, key=lambda command: list(sections).index(command.name))
    return tuple(_with_examples(command, command.name)._replace(section=sections[command.name]) for command in ordered)


def _with_examples(command: Command, name: str) -> Command:
    children = tuple(_with_examples(child, f"{name} {child.name}") for child in command.commands)
    is_own_group = any(child.example for child in children)
    return command._replace(commands=children, example=EXAMPLES.get(name), is_strict=is_own_group)
