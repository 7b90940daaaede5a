"""The commands of `kvorumctl` with their flags: names, defaults and formats are those of etcdctl."""

from typing import Final

from kvorum.cli import completion
from kvorum.cli.commands import Command
from kvorum.cli.flags import DURATION, INT, STRINGS, Flag, number, switch, text

_S: Final = 1_000_000_000

GLOBAL: Final = (
    Flag("endpoints", STRINGS, ("127.0.0.1:2379",), "Where the cluster is, comma separated."),
    text(
        "write-out",
        "Format of the output: simple, json, fields, table or protobuf.",
        "simple",
        short="w",
        values=("simple", "json", "fields", "table", "protobuf"),
    ),
    switch("hex", "Print bytes as hex."),
    Flag("command-timeout", DURATION, 5 * _S, "For one request, the time to connect included."),
    Flag("dial-timeout", DURATION, 2 * _S, "For the login."),
    Flag("keepalive-time", DURATION, 2 * _S, "Without traffic for so long a connection is asked whether it lives."),
    Flag("keepalive-timeout", DURATION, 6 * _S, "Without an answer for so long it counts as lost."),
    Flag("max-request-bytes", INT, 0, "Largest message to send; 0 is 2 MiB."),
    Flag("max-recv-bytes", INT, 0, "Largest message to accept; 0 is 2 GiB."),
    text("user", "User, as NAME or NAME:PASSWORD; without a password it is asked for."),
    text("password", "The user's password; all of --user is the name then."),
    text("auth-jwt-token", "A token in the place of user and password."),
    text("cacert", "Trust only servers whose certificates these authorities signed."),
    text("cert", "The client's certificate."),
    text("key", "Its key."),
    switch("insecure-transport", "Speak without TLS where nothing else asks for it.", default=True),
    switch("insecure-skip-tls-verify", "Accept any certificate: for tests alone."),
    text("discovery-srv", "Take the endpoints from the SRV records of this domain.", short="d"),
    text("discovery-srv-name", "What is added to the names of these records."),
    switch("insecure-discovery", "Accept records without TLS.", default=True),
    switch("debug", "Tell on standard error what is set."),
)
"""Flags that all commands take, and that have variables: KVORUMCTL_ENDPOINTS, ETCDCTL_ENDPOINTS."""

ALL_FORMATS: Final = ("simple", "json", "fields", "table", "protobuf")
_TABLED: Final = ("simple", "json", "fields", "table")
_KEYS: Final = ("simple", "json", "fields", "protobuf")
_PLAIN: Final = ("simple", "json", "protobuf")

_PREFIX: Final = switch("prefix", "All keys that begin with KEY.")
_FROM_KEY: Final = switch("from-key", "All keys from KEY on.")

GET: Final = Command(
    "get",
    "Read a key or a range of keys.",
    "kvorum.ctl.subcommands.kv:get",
    "KEY [END]",
    (
        _PREFIX,
        _FROM_KEY,
        number("limit", "At most so many keys; 0 is all."),
        number("rev", "Read the store as it was at this revision; 0 is now."),
        text("order", "ASCEND or DESCEND.", values=("ASCEND", "DESCEND")),
        text(
            "sort-by",
            "CREATE, KEY, MODIFY, VALUE or VERSION.",
            values=("CREATE", "KEY", "MODIFY", "VALUE", "VERSION"),
        ),
        text("consistency", "l: all that is acknowledged; s: what one member has.", "l", values=("l", "s")),
        switch("keys-only", "Keys without values."),
        switch("count-only", "Only how many there are (with -w fields)."),
        switch("print-value-only", "Only the values (with -w simple)."),
        number("min-create-rev", "Leave out what was created before."),
        number("max-create-rev", "Leave out what was created after."),
        number("min-mod-rev", "Leave out what was changed last before."),
        number("max-mod-rev", "Leave out what was changed last after."),
        switch("stream", "Get it in pieces: for much data."),
    ),
    formats=_KEYS,
)
PUT: Final = Command(
    "put",
    "Write a key.",
    "kvorum.ctl.subcommands.kv:put",
    "KEY [VALUE]",
    (
        text("lease", "The lease, in hex, that the key ends with.", "0"),
        switch("prev-kv", "Tell what was there before."),
        switch("ignore-value", "Keep the value."),
        switch("ignore-lease", "Keep the lease."),
    ),
    more="Without VALUE it is read from standard input. `put KEY -- VALUE` takes one that begins with a dash.",
    formats=_KEYS,
)
DEL: Final = Command(
    "del",
    "Delete a key or a range of keys.",
    "kvorum.ctl.subcommands.kv:delete",
    "KEY [END]",
    (
        _PREFIX,
        _FROM_KEY,
        switch("prev-kv", "Tell what was deleted."),
        switch("range", "END is meant: the keys from KEY up to END."),
    ),
    formats=_KEYS,
)
WATCH: Final = Command(
    "watch",
    "Follow what happens to a key or a range of keys.",
    "kvorum.ctl.subcommands.watch:watch",
    "[KEY [END]] [-- PROGRAM ARGUMENT…]",
    (
        switch("interactive", "Read commands from standard input.", short="i"),
        switch("prefix", "All keys that begin with KEY."),
        number("rev", "Begin with this revision; 0 is now."),
        switch("prev-kv", "Tell what was there before."),
        switch("progress-notify", "Tell the revision now and then, when nothing happens."),
        text("format", "A line for each event, such as '{type} {key} {value:q}'; {nothing} lists the names."),
    ),
    formats=_KEYS,
)


def _group(name: str, help: str, *commands: Command, flags: tuple[Flag, ...] = ()) -> Command:
    return Command(name, help, commands=commands, flags=flags)


_BENCHMARK: Final = (
    number("total", "Number of requests.", 10_000),
    number("clients", "Requests in flight.", 16),
    number("connections", "Connections, spread over the endpoints; 0 is one per endpoint."),
    number("rate", "Requests per second; 0 is unlimited."),
    number("keys", "Number of distinct keys.", 1000),
    number("value-size", "Bytes per value.", 256),
    text("prefix", "Prefix of the temporary keys; each run appends a random ID.", "/kvorumctl-benchmark/"),
)


def _benchmark(name: str, help: str, *flags: Flag) -> Command:
    run = "kvorum.ctl.subcommands.benchmark:benchmark"
    return Command(name, help, run, flags=(*_BENCHMARK, *flags), formats=("simple", "json", "table"))


_CONSISTENCY: Final = text(
    "consistency", "l: all that is acknowledged; s: what one member has.", "l", values=("l", "s")
)
_PEER_URLS: Final = text("peer-urls", "Where the other members reach it, comma separated.")
_MEMBER: Final = "kvorum.ctl.subcommands.members"
_MAINTENANCE: Final = "kvorum.ctl.subcommands.maintenance"
_ENDPOINTS: Final = "kvorum.ctl.subcommands.endpoints"
_LEASES: Final = "kvorum.ctl.subcommands.leases"
_SAVE: Final = "kvorum.ctl.subcommands.snapshots:save"
_USERS: Final = "kvorum.ctl.subcommands.auth"

_RESTORE: Final = (
    *(text(name, "") for name in ("data-dir", "wal-dir", "name", "initial-cluster", "initial-cluster-token")),
    text("initial-advertise-peer-urls", ""),
    switch("skip-hash-check", ""),
)
"""What etcdctl took with snapshots before etcdutl did."""

_ASK: Final = switch("interactive", "Ask for the password on the terminal; else it is read from there.", default=True)
_NEW_USER: Final = (
    text("new-user-password", "The password; all of the argument is the name then."),
    switch("no-password", "Let the user in by certificate alone."),
    _ASK,
)

ROOT: Final = Command(
    "kvorumctl",
    "Reads, writes and looks after a kvorum or etcd cluster.",
    flags=GLOBAL,
    commands=(
        GET,
        PUT,
        DEL,
        Command(
            "txn",
            "Carry out several requests at once, if conditions hold.",
            "kvorum.ctl.subcommands.txn:txn",
            "",
            (switch("interactive", "Say what is read next, as on a terminal.", short="i"),),
            more=(
                "Standard input has three blocks, each ended by an empty line: comparisons, the requests if all hold,\n"
                'and those if one does not. A comparison is `mod("key") > "0"`, a request `put key "a value"`.'
            ),
            formats=_KEYS,
        ),
        Command(
            "compaction",
            "Forget the history before a revision.",
            "kvorum.ctl.subcommands.kv:compaction",
            "REVISION",
            (switch("physical", "Wait until it is removed from the disk, too."),),
        ),
        WATCH,
        _group(
            "lease",
            "Leases: keys that end with their owner.",
            Command("grant", "Make a lease.", f"{_LEASES}:grant", "TTL", formats=_KEYS),
            Command(
                "revoke", "End a lease and its keys.", f"{_LEASES}:revoke", "ID", formats=("simple", "json", "fields")
            ),
            Command(
                "timetolive",
                "Tell how long a lease still lives.",
                f"{_LEASES}:time_to_live",
                "ID",
                (switch("keys", "Tell its keys, too."),),
                formats=_KEYS,
            ),
            Command("list", "List all leases.", f"{_LEASES}:leases", formats=_KEYS),
            Command(
                "keep-alive",
                "Renew a lease until it ends.",
                f"{_LEASES}:keep_alive",
                "ID",
                (switch("once", "Only once."),),
                formats=_KEYS,
            ),
        ),
        _group(
            "endpoint",
            "What the endpoints say of themselves.",
            Command("status", "Version, sizes, leader and place in the log.", f"{_ENDPOINTS}:status", formats=_TABLED),
            Command("health", "Whether they serve.", f"{_ENDPOINTS}:health", formats=_TABLED),
            Command(
                "hashkv",
                "A hash of all keys and their history: equal where the data is.",
                f"{_ENDPOINTS}:hash_kv",
                "",
                (number("rev", "Up to this revision; 0 is the latest."),),
                formats=_TABLED,
            ),
            flags=(switch("cluster", "Ask all members of the cluster."),),
        ),
        _group(
            "member",
            "The cluster's members.",
            Command("list", "List them.", f"{_MEMBER}:members", "", (_CONSISTENCY,), formats=ALL_FORMATS),
            Command(
                "add",
                "Add a member before it starts.",
                f"{_MEMBER}:add",
                "NAME",
                (_PEER_URLS, switch("learner", "It gets the data, and has no vote.")),
                formats=_PLAIN,
            ),
            Command("remove", "Remove a member.", f"{_MEMBER}:remove", "ID", formats=_PLAIN),
            Command("update", "Change a member's peer URLs.", f"{_MEMBER}:update", "ID", (_PEER_URLS,), formats=_PLAIN),
            Command("promote", "Give a learner a vote.", f"{_MEMBER}:promote", "ID", formats=_PLAIN),
        ),
        _group(
            "alarm",
            "Alarms: members without space, or with damaged data.",
            Command("list", "List them.", f"{_MAINTENANCE}:alarms", formats=_KEYS),
            Command("disarm", "End all alarms.", f"{_MAINTENANCE}:disarm", formats=_KEYS),
        ),
        Command(
            "defrag",
            "Give free space of the database back, one member after the other.",
            f"{_MAINTENANCE}:defragment",
            "",
            (switch("cluster", "All members of the cluster."),),
        ),
        _group(
            "user",
            "Users of the cluster.",
            Command("add", "Add a user.", f"{_USERS}:user_add", "NAME[:PASSWORD]", _NEW_USER, formats=_KEYS),
            Command("delete", "Delete a user.", f"{_USERS}:user_delete", "NAME", formats=_KEYS),
            Command(
                "get",
                "Tell a user's roles.",
                f"{_USERS}:user_get",
                "NAME",
                (switch("detail", "Tell what the roles may do, too."),),
                formats=_PLAIN,
            ),
            Command("list", "List the users.", f"{_USERS}:user_list", formats=_PLAIN),
            Command("passwd", "Change a password.", f"{_USERS}:user_password", "NAME", (_ASK,), formats=_KEYS),
            Command("grant-role", "Give a user a role.", f"{_USERS}:user_grant", "NAME ROLE", formats=_KEYS),
            Command("revoke-role", "Take a role away.", f"{_USERS}:user_revoke", "NAME ROLE", formats=_KEYS),
        ),
        _group(
            "role",
            "Roles: which keys users may read and write.",
            Command("add", "Add a role.", f"{_USERS}:role_add", "ROLE", formats=_KEYS),
            Command("delete", "Delete a role.", f"{_USERS}:role_delete", "ROLE", formats=_KEYS),
            Command("get", "Tell what a role may do.", f"{_USERS}:role_get", "ROLE", formats=_KEYS),
            Command("list", "List the roles.", f"{_USERS}:role_list", formats=_KEYS),
            Command(
                "grant-permission",
                "Let a role read or write keys.",
                f"{_USERS}:role_grant",
                "ROLE read|write|readwrite KEY [END]",
                (_PREFIX, _FROM_KEY),
                formats=_KEYS,
            ),
            Command(
                "revoke-permission",
                "Take a permission back: for exactly the keys that it was given for.",
                f"{_USERS}:role_revoke",
                "ROLE KEY [END]",
                (_PREFIX, _FROM_KEY),
                formats=_KEYS,
            ),
        ),
        _group(
            "auth",
            "Whether the cluster asks who calls.",
            Command("enable", "From now on only users may do anything.", f"{_USERS}:auth_enable"),
            Command("disable", "Serve everybody.", f"{_USERS}:auth_disable"),
            Command("status", "Tell which it is.", f"{_USERS}:auth_status", formats=_PLAIN),
        ),
        _group(
            "snapshot",
            "Copies of a member's whole database.",
            Command("save", "Save one into a file, which `kvorumutl snapshot restore` takes.", _SAVE, "FILE"),
            *(
                Command(name, "Of kvorumutl.", "kvorum.ctl.subcommands.snapshots:moved", "FILE", _RESTORE, hidden=True)
                for name in ("status", "restore")
            ),
        ),
        Command(
            "lock",
            "Hold a lock until a signal comes, or while a program runs.",
            "kvorum.ctl.subcommands.locks:lock",
            "NAME [-- PROGRAM ARGUMENT…]",
            (
                number("ttl", "Seconds after which others get it when this ends without a word.", 10),
                switch("terminate-on-loss", "If the lock is lost, send the program SIGTERM, and SIGKILL after 5 s."),
            ),
            more="The program is told ETCD_LOCK_KEY and ETCD_LOCK_REV, a number that grows with every holder.",
            formats=_KEYS,
        ),
        Command(
            "elect",
            "Stand for election and lead until a signal comes, or tell who leads.",
            "kvorum.ctl.subcommands.locks:elect",
            "NAME [PROPOSAL]",
            (switch("listen", "Only tell each leader.", short="l"),),
            formats=_KEYS,
        ),
        Command("move-leader", "Make another member the leader.", f"{_MAINTENANCE}:move_leader", "ID", formats=_PLAIN),
        _group(
            "downgrade",
            "Before members of the last minor version join.",
            *(
                Command(name, help, f"{_MAINTENANCE}:downgrade_{name}", arguments, formats=_PLAIN)
                for name, help, arguments in (
                    ("validate", "Tell whether the cluster could.", "VERSION"),
                    ("enable", "Let them join.", "VERSION"),
                    ("cancel", "Let them join no more.", ""),
                )
            ),
        ),
        Command(
            "make-mirror",
            "Make another cluster's keys the same as here, and keep them so.",
            "kvorum.ctl.subcommands.mirror:make",
            "DESTINATION",
            (
                text("prefix", "Only keys that begin so."),
                text("dest-prefix", "What they begin with in the mirror, instead."),
                switch("no-dest-prefix", "Take the prefix away in the mirror."),
                number("rev", "Copy nothing, and follow from this revision on."),
                number("max-txn-ops", "Changes in one transaction, at most.", 128),
                switch("resume", "Keep in the mirror how far it is, and go on there."),
                switch("leases", "Give the mirror's keys leases that live as long as those here."),
                switch("check", "Compare both sides at the end, when a signal has come."),
                switch("once", "End when all is copied, and compare."),
                switch("prune", "Delete keys under the destination prefix that the source does not have."),
                text("dest-user", "User of the destination, as NAME or NAME:PASSWORD."),
                text("dest-password", "This user's password."),
                text("dest-cacert", "Authorities that signed the destination's certificates."),
                text("dest-cert", "The client's certificate there."),
                text("dest-key", "Its key."),
                switch("dest-insecure-transport", "Speak without TLS there.", default=True),
            ),
        ),
        _group(
            "check",
            "Whether the cluster is fast enough, and how much memory its data takes.",
            *(
                Command(
                    name,
                    help,
                    f"kvorum.ctl.subcommands.check:{name}",
                    flags=(
                        text("load", "s, m, l or xl.", "s", values=("s", "m", "l", "xl")),
                        text("prefix", "What the written keys begin with; there must be none before.", prefix),
                        switch("auto-compact", "Compact the history afterwards."),
                        switch("auto-defrag", "Give the space back afterwards."),
                    ),
                )
                for name, help, prefix in (
                    ("perf", "Write for a minute, and tell how long that took.", "/etcdctl-check-perf/"),
                    ("datascale", "Write many keys, and tell what memory they take.", "/etcdctl-check-datascale/"),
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
                text("consistency", "Read consistency: l (linearizable) or s (serializable).", "l", values=("l", "s")),
            ),
            _benchmark("txn", "Measure updates guarded by the key's revision, as Kubernetes sends them."),
            _benchmark(
                "watch",
                "Measure the time from a put to its watch events.",
                number("watchers", "Watchers that each receive every event.", 10),
            ),
        ),
        completion.command("kvorumctl"),
        Command(
            "top",
            "Show what all members do just now.",
            "kvorum.ctl.subcommands.top:top",
            "",
            (
                Flag("interval", DURATION, 2 * _S, "Between two looks."),
                number("count", "Looks; 0 is until Ctrl-C on a terminal, and one elsewhere."),
            ),
            more="`read ms` is what a read takes that a majority confirms, `fsync ms` a sync of the log.",
            formats=("simple",),
        ),
        Command(
            "tree",
            "Draw the keys as folders, with how many there are.",
            "kvorum.ctl.subcommands.tree:tree",
            "[PREFIX]",
            (
                number("depth", "Levels to draw.", 2),
                number("width", "Children of one folder to draw.", 20),
                text("separator", "What stands between the parts of a key.", "/"),
            ),
            formats=("simple",),
        ),
        Command("version", "Tell the versions of this tool and of the API.", "kvorum.cli.about:version"),
        Command("options", "List the flags that all commands take.", f"{_MAINTENANCE}:options"),
    ),
)
