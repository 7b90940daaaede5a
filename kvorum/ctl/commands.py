"""The commands of `kvorumctl` with their flags: names, defaults and formats are those of etcdctl."""

from typing import Final

from kvorum.base.cli import completion
from kvorum.base.cli.commands import Command
from kvorum.base.cli.flags import Flag, duration, number, switch, text
from kvorum.ctl.flags import AGAINST, ALL_FORMATS, FROM_URL, GLOBAL_FLAGS, KEY_FILE, TO_REVISION, TO_TIME, YES
from kvorum.ctl.guide import arrange
from kvorum.ctl.subcommands.cluster.flags import CLUSTER
from kvorum.ctl.subcommands.copying.flags import BACKUP, MIGRATE, REPLICA
from kvorum.ctl.subcommands.fleet.flags import REGISTER, RENDER, ROLLOUT
from kvorum.ctl.subcommands.security.flags import CERTIFICATE, SECRET
from kvorum.ctl.subcommands.tenants.flags import KEYSPACE

_TABLE_FORMATS: Final = ("simple", "json", "fields", "table")
_KV_FORMATS: Final = ("simple", "json", "fields", "protobuf")
_BASIC_FORMATS: Final = ("simple", "json", "protobuf")

_CONSISTENCY: Final = text(
    "consistency", "Read consistency: l (linearizable) or s (serializable).", "l", values=("l", "s")
)
_PREFIX: Final = switch("prefix", "Select all keys with the prefix KEY.")
_FROM_KEY: Final = switch("from-key", "Select all keys greater than or equal to KEY.")
_SEPARATOR: Final = text("separator", "Separator between the segments of a key.", "/")

GET: Final = Command(
    "get",
    "Read a key or a range of keys.",
    "kvorum.ctl.subcommands.data.kv:get",
    "KEY [END]",
    (
        _PREFIX,
        _FROM_KEY,
        number("limit", "Maximum number of keys to return; 0 means no limit."),
        number("rev", "Revision to read at; 0 means the latest."),
        text("order", "Sort order: ASCEND or DESCEND.", values=("ASCEND", "DESCEND")),
        text(
            "sort-by",
            "Sort target: CREATE, KEY, MODIFY, VALUE or VERSION.",
            values=("CREATE", "KEY", "MODIFY", "VALUE", "VERSION"),
        ),
        _CONSISTENCY,
        switch("keys-only", "Return only keys, without values."),
        switch("count-only", "Return only the number of keys (requires -w fields)."),
        switch("print-value-only", "Print only values (requires -w simple)."),
        number("min-create-rev", "Return only keys with at least this create revision."),
        number("max-create-rev", "Return only keys with at most this create revision."),
        number("min-mod-rev", "Return only keys with at least this mod revision."),
        number("max-mod-rev", "Return only keys with at most this mod revision."),
        switch("stream", "Stream a large result in chunks (RangeStream)."),
    ),
    formats=_KV_FORMATS,
)
PUT: Final = Command(
    "put",
    "Write a key.",
    "kvorum.ctl.subcommands.data.kv:put",
    "KEY [VALUE]",
    (
        text("lease", "ID of the lease to attach the key to, in hexadecimal.", "0"),
        switch("prev-kv", "Also print the previous key-value pair."),
        switch("ignore-value", "Keep the key's current value."),
        switch("ignore-lease", "Keep the key's current lease."),
    ),
    long_help="If VALUE is omitted, it is read from standard input. Use `put KEY -- VALUE` if it starts with a dash.",
    formats=_KV_FORMATS,
)
DEL: Final = Command(
    "del",
    "Delete a key or a range of keys.",
    "kvorum.ctl.subcommands.data.kv:delete",
    "KEY [END]",
    (
        _PREFIX,
        _FROM_KEY,
        switch("prev-kv", "Also print the deleted key-value pairs."),
        switch("range", "Confirm deletion of the range [KEY, END), without a warning."),
    ),
    formats=_KV_FORMATS,
)
WATCH: Final = Command(
    "watch",
    "Watch a key or a range of keys for changes.",
    "kvorum.ctl.subcommands.data.watch:watch",
    "[KEY [END]] [-- PROGRAM ARGUMENT…]",
    (
        switch("interactive", "Read watch commands from standard input.", short="i"),
        _PREFIX,
        number("rev", "Revision to start watching from; 0 means new events only."),
        switch("prev-kv", "Also print the previous key-value pair."),
        switch("progress-notify", "Print periodic progress notifications while there are no events."),
        text("format", "Event template, such as '{type} {key} {value:q}'; an unknown field lists all fields."),
    ),
    formats=_KV_FORMATS,
)
REVERT: Final = Command(
    "revert",
    "Write a key or a range of keys back to an earlier state, from history or from a backup.",
    "kvorum.ctl.subcommands.revert.command:revert",
    "KEY [END]",
    (
        _PREFIX,
        _FROM_KEY,
        TO_REVISION,
        FROM_URL,
        TO_TIME,
        KEY_FILE,
        text("from-keyspace", 'Keyspace behind a proxy that cannot report it, for --from; "-" is the default one.'),
        switch("make-permanent", "Restore keys whose lease is gone, without a lease. Never use it on locks."),
        number("max-txn-ops", "Maximum number of keys per transaction; the server's limit lowers it.", 128),
        switch("dry-run", "Print the differences and change nothing."),
        YES,
    ),
    long_help="Prints the differences, then prompts. Exits with 1 if a key changed meanwhile or could not be written.",
    formats=("simple", "json"),
    shortest_prefix="rev",
)


def _group(name: str, help: str, *commands: Command, flags: tuple[Flag, ...] = ()) -> Command:
    return Command(name, help, commands=commands, flags=flags)


_BENCHMARK_FLAGS: Final = (
    number("total", "Number of requests.", 10_000),
    number("clients", "Requests in flight.", 16),
    number("connections", "Connections, spread over the endpoints; 0 is one per endpoint."),
    number("rate", "Requests per second; 0 is unlimited."),
    number("keys", "Number of distinct keys.", 1000),
    number("value-size", "Bytes per value.", 256),
    text("prefix", "Prefix of the temporary keys; each run appends a random ID.", "/kvorumctl-benchmark/"),
)


def _benchmark(name: str, help: str, *flags: Flag) -> Command:
    run = "kvorum.ctl.subcommands.load.benchmark:benchmark"
    return Command(name, help, run, flags=(*_BENCHMARK_FLAGS, *flags), formats=("simple", "json", "table"))


_PEER_URLS: Final = text("peer-urls", "Comma-separated peer URLs of the member.")
_MEMBER: Final = "kvorum.ctl.subcommands.cluster.members"
_MAINTENANCE: Final = "kvorum.ctl.subcommands.cluster.maintenance"
_ENDPOINTS: Final = "kvorum.ctl.subcommands.inspect.endpoints"
_LEASES: Final = "kvorum.ctl.subcommands.data.leases"
_SAVE: Final = "kvorum.ctl.subcommands.cluster.snapshots:save"
_USERS: Final = "kvorum.ctl.subcommands.security.auth"

_RESTORE_FLAGS: Final = (
    *(text(name, "") for name in ("data-dir", "wal-dir", "name", "initial-cluster", "initial-cluster-token")),
    text("initial-advertise-peer-urls", ""),
    switch("skip-hash-check", ""),
)

_INTERACTIVE: Final = switch(
    "interactive", "Prompt for the password; if false, read it from standard input.", default=True
)
_PER_USER: Final = switch("per-user", "Replace {user} in the key or prefix with the name of each caller.")
_NEW_USER_FLAGS: Final = (
    text("new-user-password", "Password of the new user; the argument is then only the name."),
    switch("no-password", "Create a user without a password, for certificate authentication only."),
    switch("pattern", "Create a pattern such as 'agent-*', whose roles apply to certificates that name no user."),
    _INTERACTIVE,
)

_CLIENTS: Final = "kvorum.ctl.subcommands.inspect.clients"
_CLIENT_ORDERS: Final = ("calls", "bytes", "lag", "unsent", "watches", "leases", "expiry", "ping")
CLIENT: Final = Command(
    "client",
    "Show the clients of all members, and of the proxies that run with --credentials.",
    commands=(
        Command(
            "list",
            "List connections with their user, load, watches, leases and lag.",
            f"{_CLIENTS}:list_clients",
            "",
            (
                text("sort", f"Column to sort by: {', '.join(_CLIENT_ORDERS)}.", "calls", values=_CLIENT_ORDERS),
                number("limit", "Maximum number of clients to show, up to 1000.", 100),
                text("name", "Show only the clients of this user, or of this prefix followed by *."),
                text("address", "Show only the clients at this host, or host and port."),
                text("server", "Show only the clients of the member or proxy with this name."),
                text("watching", "Show only the clients that watch this key."),
                text("lease", "Show only the client that renews this lease."),
                text("lock", "Show only the client that holds this lock, or leads this election."),
                text("expires-within", "Show only clients whose certificate expires within this period, such as 30d."),
                switch(
                    "old-ca", "Show only clients whose CA is no longer trusted, or is being replaced by a rotation."
                ),
                switch("with-proxies", "Also show the connections of these proxies to the members."),
            ),
            long_help=(
                "Needs the root role. Rates are measured over one second, and lag is in revisions. --keyspace selects "
                "one keyspace's clients. It names each server that has not responded, and then exits with 1."
            ),
            formats=("simple", "json", "table"),
        ),
        Command(
            "show",
            "Show the connections at an address or of a name, with their watches and leases.",
            f"{_CLIENTS}:show",
            "ADDRESS|NAME",
            formats=("simple", "json"),
        ),
    ),
    shortest_prefix="cli",
)

ROOT: Final = Command(
    "kvorumctl",
    "Command-line client for kvorum and etcd clusters.",
    flags=GLOBAL_FLAGS,
    explain="kvorum.ctl.wrong_server:explain",
    commands=arrange(
        GET,
        PUT,
        DEL,
        Command(
            "txn",
            "Run a transaction: execute requests atomically, depending on comparisons.",
            "kvorum.ctl.subcommands.data.txn:txn",
            "",
            (switch("interactive", "Prompt for each block of the transaction.", short="i"),),
            long_help=(
                "Standard input has three blocks, each followed by an empty line: comparisons, success requests\n"
                'and failure requests. A comparison is `mod("key") > "0"`, a request `put key "a value"`.'
            ),
            formats=_KV_FORMATS,
        ),
        Command(
            "compaction",
            "Compact the key history before a revision.",
            "kvorum.ctl.subcommands.data.kv:compaction",
            "REVISION",
            (switch("physical", "Wait until the compacted revisions are removed from storage."),),
        ),
        WATCH,
        REVERT,
        _group(
            "lease",
            "Manage leases, which delete their keys when they expire.",
            Command("grant", "Grant a lease with a TTL in seconds.", f"{_LEASES}:grant", "TTL", formats=_KV_FORMATS),
            Command(
                "revoke",
                "Revoke a lease and delete its keys.",
                f"{_LEASES}:revoke",
                "ID",
                formats=("simple", "json", "fields"),
            ),
            Command(
                "timetolive",
                "Print the remaining TTL of a lease.",
                f"{_LEASES}:time_to_live",
                "ID",
                (switch("keys", "Also list the keys attached to the lease."),),
                formats=_KV_FORMATS,
            ),
            Command("list", "List all leases.", f"{_LEASES}:leases", formats=_KV_FORMATS),
            Command(
                "keep-alive",
                "Renew a lease continuously.",
                f"{_LEASES}:keep_alive",
                "ID",
                (switch("once", "Renew the lease once and exit."),),
                formats=_KV_FORMATS,
            ),
        ),
        _group(
            "endpoint",
            "Query the status, health or hash of endpoints.",
            Command(
                "status",
                "Print each endpoint's version, DB size, leadership and Raft index.",
                f"{_ENDPOINTS}:status",
                formats=_TABLE_FORMATS,
            ),
            Command("health", "Check the health of each endpoint.", f"{_ENDPOINTS}:health", formats=_TABLE_FORMATS),
            Command(
                "hashkv",
                "Print each endpoint's hash of the key history, to check consistency.",
                f"{_ENDPOINTS}:hash_kv",
                "",
                (number("rev", "Revision to hash up to; 0 means the latest."),),
                formats=_TABLE_FORMATS,
            ),
            flags=(switch("cluster", "Query all endpoints from the member list."),),
        ),
        _group(
            "member",
            "Manage cluster membership.",
            Command("list", "List the members.", f"{_MEMBER}:members", "", (_CONSISTENCY,), formats=ALL_FORMATS),
            Command(
                "add",
                "Add a member to the cluster, before starting it.",
                f"{_MEMBER}:add",
                "NAME",
                (_PEER_URLS, switch("learner", "Add the member as a non-voting learner.")),
                formats=_BASIC_FORMATS,
            ),
            Command(
                "remove",
                "Remove a member.",
                f"{_MEMBER}:remove",
                "ID",
                (switch("may-rejoin", "With --join, let the member discard its data and rejoin at its next start."),),
                formats=_BASIC_FORMATS,
            ),
            Command(
                "update",
                "Change a member's peer URLs.",
                f"{_MEMBER}:update",
                "ID",
                (_PEER_URLS,),
                formats=_BASIC_FORMATS,
            ),
            Command(
                "promote", "Promote a learner to a voting member.", f"{_MEMBER}:promote", "ID", formats=_BASIC_FORMATS
            ),
        ),
        _group(
            "alarm",
            "Manage NOSPACE and CORRUPT alarms.",
            Command("list", "List the active alarms.", f"{_MAINTENANCE}:alarms", formats=_KV_FORMATS),
            Command("disarm", "Disarm all alarms.", f"{_MAINTENANCE}:alarms", formats=_KV_FORMATS),
        ),
        Command(
            "defrag",
            "Defragment members one at a time to reclaim disk space.",
            f"{_MAINTENANCE}:defragment",
            "",
            (switch("cluster", "Defragment all endpoints from the member list."),),
        ),
        _group(
            "user",
            "Manage users.",
            Command(
                "add", "Add a user.", f"{_USERS}:user_add", "NAME[:PASSWORD]", _NEW_USER_FLAGS, formats=_KV_FORMATS
            ),
            Command(
                "delete",
                "Delete a user.",
                f"{_USERS}:user_delete",
                "NAME",
                (
                    switch("revoke-name", "First revoke the name, which locks out all certificates that have it."),
                    switch("allow-pattern", "Delete it although a pattern then gives its certificates more access."),
                ),
                formats=_KV_FORMATS,
            ),
            Command(
                "get",
                "Print a user's roles.",
                f"{_USERS}:user_get",
                "NAME",
                (switch("detail", "Also print the permissions of each role."),),
                formats=_BASIC_FORMATS,
            ),
            Command("list", "List the users.", f"{_USERS}:user_list", formats=_BASIC_FORMATS),
            Command(
                "passwd",
                "Change a user's password.",
                f"{_USERS}:user_password",
                "NAME",
                (_INTERACTIVE,),
                formats=_KV_FORMATS,
            ),
            Command("grant-role", "Grant a role to a user.", f"{_USERS}:user_grant", "NAME ROLE", formats=_KV_FORMATS),
            Command(
                "revoke-role", "Revoke a role from a user.", f"{_USERS}:user_revoke", "NAME ROLE", formats=_KV_FORMATS
            ),
        ),
        _group(
            "role",
            "Manage roles and their key permissions (RBAC).",
            Command("add", "Add a role.", f"{_USERS}:role_add", "ROLE", formats=_KV_FORMATS),
            Command("delete", "Delete a role.", f"{_USERS}:role_delete", "ROLE", formats=_KV_FORMATS),
            Command("get", "Print a role's permissions.", f"{_USERS}:role_get", "ROLE", formats=_KV_FORMATS),
            Command("list", "List the roles.", f"{_USERS}:role_list", formats=_KV_FORMATS),
            Command(
                "grant-permission",
                "Grant a role permission to read or write keys.",
                f"{_USERS}:role_grant",
                "ROLE read|write|readwrite KEY [END]",
                (_PREFIX, _FROM_KEY, _PER_USER),
                formats=_KV_FORMATS,
            ),
            Command(
                "revoke-permission",
                "Revoke a permission from a role; the range must match the grant exactly.",
                f"{_USERS}:role_revoke",
                "ROLE KEY [END]",
                (_PREFIX, _FROM_KEY, _PER_USER),
                formats=_KV_FORMATS,
            ),
        ),
        _group(
            "auth",
            "Manage authentication.",
            Command(
                "enable",
                "Enable authentication.",
                f"{_USERS}:auth_enable",
                flags=(YES,),
                long_help="It asks first if a member serves the v2 API, and that has no authentication.",
            ),
            Command("disable", "Disable authentication.", f"{_USERS}:auth_disable"),
            Command(
                "status", "Print whether authentication is enabled.", f"{_USERS}:auth_status", formats=_BASIC_FORMATS
            ),
        ),
        _group(
            "snapshot",
            "Back up a member's database.",
            Command(
                "save",
                "Save a snapshot to a file, for `kvorumutl snapshot restore`.",
                _SAVE,
                "FILE",
                long_help="It has all keyspaces. --keyspace=NAME saves one, and --keyspace=- the default one.",
            ),
            *(
                Command(
                    name,
                    "Use kvorumutl.",
                    "kvorum.ctl.subcommands.cluster.snapshots:moved",
                    "FILE",
                    _RESTORE_FLAGS,
                    hidden=True,
                )
                for name in ("status", "restore")
            ),
        ),
        Command(
            "lock",
            "Acquire a distributed lock and hold it until interrupted, or while a program runs.",
            "kvorum.ctl.subcommands.locking.locks:lock",
            "NAME [-- PROGRAM ARGUMENT…]",
            (
                number("ttl", "Lease TTL in seconds: how long the lock outlives a crashed holder.", 10),
                switch("terminate-on-loss", "If the lock is lost, send the program SIGTERM, and SIGKILL after 5 s."),
            ),
            long_help="The program's environment has ETCD_LOCK_KEY and ETCD_LOCK_REV, an increasing fencing token.",
            formats=_KV_FORMATS,
        ),
        Command(
            "elect",
            "Campaign in a leader election and lead until interrupted, or observe the election.",
            "kvorum.ctl.subcommands.locking.locks:elect",
            "NAME [PROPOSAL]",
            (switch("listen", "Observe the election and print each leader.", short="l"),),
            formats=_KV_FORMATS,
        ),
        Command(
            "move-leader",
            "Transfer Raft leadership to another member.",
            f"{_MAINTENANCE}:move_leader",
            "ID",
            formats=_BASIC_FORMATS,
        ),
        _group(
            "downgrade",
            "Manage a cluster downgrade to the previous minor version.",
            *(
                Command(name, help, f"{_MAINTENANCE}:downgrade", arguments, formats=_BASIC_FORMATS)
                for name, help, arguments in (
                    ("validate", "Check whether the cluster can be downgraded to VERSION.", "VERSION"),
                    ("enable", "Start a downgrade: allow members of VERSION to join.", "VERSION"),
                    ("cancel", "Cancel the downgrade in progress.", ""),
                )
            ),
        ),
        Command(
            "make-mirror",
            "Mirror keys continuously to another cluster.",
            "kvorum.ctl.subcommands.copying.mirror:make",
            "DESTINATION",
            (
                text("prefix", "Mirror only keys with this prefix."),
                text("dest-prefix", "Prefix that replaces --prefix in the destination."),
                switch("no-dest-prefix", "Strip --prefix from keys in the destination."),
                number("rev", "Skip the initial copy and mirror changes from this revision."),
                number("max-txn-ops", "Maximum number of operations per destination transaction.", 128),
                switch("resume", "Store the mirror's progress in the destination and resume from it."),
                switch("leases", "Mirror leases too, and renew them while the source leases exist."),
                switch("check", "Compare source and destination when a signal stops the mirror."),
                switch("once", "Copy the keys, compare source and destination, and exit."),
                switch("prune", "Delete keys under the destination prefix that the source does not have."),
                text("dest-keyspace", "Named keyspace of the destination."),
                text("dest-user", "User of the destination, as NAME or NAME:PASSWORD."),
                text("dest-password", "Password for --dest-user."),
                text("dest-cacert", "CA bundle for verifying the destination's certificates."),
                text("dest-cert", "TLS client certificate file for the destination."),
                text("dest-key", "TLS private key file for --dest-cert."),
                switch("dest-insecure-transport", "Connect to the destination without TLS.", default=True),
            ),
        ),
        BACKUP,
        REPLICA,
        KEYSPACE,
        MIGRATE,
        _group(
            "check",
            "Check the cluster's performance and memory usage.",
            *(
                Command(
                    name,
                    help,
                    f"kvorum.ctl.subcommands.load.check:{name}",
                    flags=(
                        text("load", "Workload size: s, m, l or xl.", "s", values=("s", "m", "l", "xl")),
                        text("prefix", "Prefix for the test keys; it must hold no keys yet.", prefix),
                        switch("auto-compact", "Compact the key history after the check."),
                        switch("auto-defrag", "Defragment after the check."),
                    ),
                )
                for name, help, prefix in (
                    ("perf", "Check write throughput and latency for one minute.", "/etcdctl-check-perf/"),
                    ("datascale", "Write many keys and report the memory used.", "/etcdctl-check-datascale/"),
                )
            ),
        ),
        _group(
            "benchmark",
            "Measure throughput and latency, on temporary keys.",
            _benchmark("put", "Measure puts."),
            _benchmark(
                "range",
                "Measure reads of random keys.",
                number("limit", "Keys per read.", 1),
                _CONSISTENCY,
            ),
            _benchmark("txn", "Measure updates guarded by the key's revision, as Kubernetes sends them."),
            _benchmark(
                "watch",
                "Measure the time from a put to its watch events.",
                number("watchers", "Watchers that each receive every event.", 10),
            ),
        ),
        Command(
            "loadtest",
            "Run a locust scenario on temporary keys, or list the scenarios.",
            "kvorum.ctl.subcommands.load.loadtest:loadtest",
            "[SCENARIO | FILE.py] [OPTION…]",
            (
                number("users", "Number of concurrent users.", 20),
                duration("duration", "Run time, in whole seconds; 0 means until Ctrl-C.", 10),
                text("prefix", "Prefix of the temporary keys; each run appends a random ID.", "loadtest/"),
                duration("max-p99", "Fail if the 99th percentile of a call's or event's latency exceeds this."),
                switch("find-max", "Search for the highest number of users that passes, in steps of --duration."),
                number("max-users", "Highest number of users that --find-max tries.", 10_000),
                text("html", "File for locust's report; the default is loadtest-SCENARIO-TIME.html."),
                switch("web", "Serve locust's web UI on localhost, and start runs from there."),
                *AGAINST,
                text("max-slowdown", "With --against, the highest slowdown that counts as not slower.", "10%"),
                number("max-rounds", "With --against, the highest number of rounds on each target.", 20),
            ),
            long_help=(
                "Needs the extra `kvorum[loadtest]`. Other options go to the scenario, or to locust, such as "
                "`--processes`. `kvorumctl loadtest SCENARIO --help` lists a scenario's options."
            ),
            formats=("simple",),
            forwards_flags=True,
            shortest_prefix="loa",
        ),
        Command(
            "audit",
            "Search the audit logs of members and proxies for who changed a key, or causes the load.",
            "kvorum.ctl.subcommands.inspect.audit:audit",
            "FILE…",
            (
                text("key", "Show the calls that changed this key or tried to, also by a range or a lease."),
                switch("prefix", "Select all keys with the prefix --key."),
                switch("reads", "With --key, also show reads and watches."),
                text("keyspace", "Show only this keyspace; - or an empty name selects the default keyspace."),
                text("user", "Show only the calls of this user, certificate name or tenant."),
                text("since", "Show only calls from this time on: RFC 3339, 14:02 or '10 minutes ago'."),
                text("until", "Show only calls up to this time, in the forms of --since."),
                text("top", "Rank the calls by user, client or prefix.", values=("user", "client", "prefix")),
                number("depth", "Segments of a key that make a prefix, for --top=prefix.", 2),
            ),
            long_help=(
                "Needs no cluster. Files may be compressed with gzip, and - is standard input. A member's and a "
                "proxy's line of one call are joined. After `audit`, --key and --user are filters, not credentials."
            ),
            formats=("simple", "json"),
            shortest_prefix="aud",
        ),
        completion.completion_command("kvorumctl"),
        Command(
            "console",
            "Serve the web console on this machine, with this command's credentials.",
            "kvorum.ctl.console.command:console",
            flags=(number("port", "Port of the console on 127.0.0.1; 0 selects a free one.", 0),),
            long_help="It prints a URL with a random secret, whose holder has your permissions until Ctrl-C.",
            formats=("simple",),
            shortest_prefix="con",
        ),
        Command(
            "top",
            "Show live metrics of all members.",
            "kvorum.ctl.subcommands.inspect.top:top",
            "",
            (
                duration("interval", "Refresh interval.", 2),
                number("count", "Number of refreshes; 0 means until Ctrl-C on a terminal, otherwise one."),
            ),
            long_help="`read ms` is the latency of a linearizable read, `fsync ms` that of a WAL sync.",
            formats=("simple",),
        ),
        Command(
            "tree",
            "Print the keys as a tree with key counts.",
            "kvorum.ctl.subcommands.data.tree:tree",
            "[PREFIX]",
            (
                number("depth", "Maximum depth of the tree.", 2),
                number("width", "Maximum number of children shown per folder.", 20),
                _SEPARATOR,
            ),
            formats=("simple",),
        ),
        Command(
            "du",
            "Print the number and size of keys by prefix, live and in history.",
            "kvorum.ctl.subcommands.data.du:du",
            "[PREFIX]",
            (number("depth", "Levels of prefixes to list below PREFIX; 0 prints only the total.", 1), _SEPARATOR),
            formats=("simple", "json", "table"),
        ),
        RENDER,
        REGISTER,
        ROLLOUT,
        CLUSTER,
        CLIENT,
        CERTIFICATE,
        SECRET,
        Command("version", "Print the tool and API versions.", "kvorum.base.cli.about:version"),
        Command("options", "List the global flags.", f"{_MAINTENANCE}:options"),
    ),
)
