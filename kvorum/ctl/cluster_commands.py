"""The commands `kvorumctl cluster`, with their flags."""

from typing import Final

from kvorum.base.cli.commands import Command
from kvorum.base.cli.flags import duration, text

CLUSTER: Final = Command(
    "cluster",
    "Create a cluster, and check its state.",
    commands=(
        Command(
            "init",
            "Create a cluster of the members that wait with --join.",
            "kvorum.ctl.subcommands.cluster.init:init",
            flags=(duration("wait", "How long to retry while a member is unreachable or the cluster starts.", 30),),
            long_help=(
                "It succeeds only if every member in the --join list runs and has no data. If the cluster exists\n"
                "already, it changes nothing. With mTLS, it requires the certificate of root."
            ),
            formats=("simple", "json"),
        ),
        Command(
            "status",
            "Show whether all is well, and the next step for each problem.",
            "kvorum.ctl.subcommands.cluster.status:status",
            flags=(text("can-stop", "Only check whether the member with this name or ID may be stopped now."),),
            long_help=(
                "It queries every member at its client URL, and works without a quorum. It exits with 0 only if there\n"
                "is no problem or, with --can-stop, if a quorum of healthy voters remains without that member."
            ),
            formats=("simple", "json"),
        ),
    ),
    shortest_prefix="cl",
)
