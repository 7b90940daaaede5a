"""The commands `kvorumctl render`, `register` and `rollout`, with their flags."""

from typing import Final

from kvorum.base.cli.commands import Command
from kvorum.base.cli.flags import REPEATED, Flag, duration, number, switch, text

RENDER: Final = Command(
    "render",
    "Keep files in step with keys, and reload the service that reads them.",
    "kvorum.ctl.subcommands.fleet.commands:render",
    "PREFIX…",
    (
        Flag("template", REPEATED, (), "Jinja2 template and its file, as TEMPLATE:FILE; repeatable."),
        text("to", "Directory that gets one file per key, instead of templates."),
        text("check", "Shell command that must accept the new files. {} is each changed one before it is installed."),
        text("reload", "Shell command to run after the files have changed."),
        duration("timeout", "Time limit of the check and of the reload.", 30),
        text("mode", "Mode of the files, such as 0644; by default they keep theirs, and new ones are private."),
        text("owner", "Owner of the files, as USER or USER:GROUP; by default they keep theirs."),
        duration("delay", "Render after the keys have been unchanged for this long, or after five times as long.", 1),
        duration("splay", "Wait for a random time up to this before each change, to spread a fleet's reloads."),
        switch("allow-empty", "Render even if a prefix has no keys."),
        switch("allow-few-instances", "Render even if a service has fewer instances than a template requires."),
        text("cache", "Private directory for the last keys, from which the command starts during an outage."),
        switch("report", "Report what is applied under /agents/, for `kvorumctl rollout status`."),
        text("agent", "Name under which to report; by default that of the login, the certificate or the host."),
        number("ttl", "Lease TTL of the report in seconds.", 60),
        switch("once", "Render once and exit, with 1 after a failure."),
        switch("dry-run", "Print the differences once, and neither write a file nor run a command."),
    ),
    long_help=(
        "A file is replaced atomically, and only if it has changed and passed the check. After any failure the last\n"
        "good files stay. A check without {} runs after all files are installed, and a failure restores them.\n"
        "SIGHUP renders again, as after a change of a template."
    ),
    formats=("simple",),
    shortest_prefix="ren",
)

REGISTER: Final = Command(
    "register",
    "Register an instance of a service while a program runs and a check passes.",
    "kvorum.ctl.subcommands.fleet.commands:register",
    "SERVICE INSTANCE ADDRESS [-- PROGRAM ARGUMENT…]",
    (
        number("ttl", "Lease TTL in seconds: how long the instance outlives a crash of its machine.", 60),
        text("metadata", "JSON value to store with the instance."),
        text("check", "Shell command that must succeed for the instance to be registered."),
        duration("interval", "Pause between two checks.", 5),
        duration("timeout", "Time limit of the check.", 10),
    ),
    long_help=(
        "It writes the key SERVICE/INSTANCE, as the Go client's naming package does, and again after any outage.\n"
        "Signals go to the program, and its exit code is the command's. Without a program it runs until interrupted."
    ),
    formats=("simple",),
    shortest_prefix="reg",
)

ROLLOUT: Final = Command(
    "rollout",
    "Check whether a change has arrived at the agents.",
    commands=(
        Command(
            "status",
            "Show which agents of `kvorumctl render --report` have applied a prefix's current keys.",
            "kvorum.ctl.subcommands.fleet.rollout:status",
            "PREFIX",
            (
                duration("wait", "How long to wait for all agents."),
                number("expect", "Fail if fewer agents than this report."),
            ),
            long_help=(
                "It exits with 1 unless all agents are current. No reports at all are a failure too, and so is an\n"
                "agent that stops reporting meanwhile."
            ),
            formats=("simple", "json"),
        ),
    ),
    shortest_prefix="roll",
    is_strict=True,
)
