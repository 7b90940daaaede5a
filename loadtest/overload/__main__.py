"""Checks that memory limits and load shedding hold under heavy loads, and do no harm to ordinary ones.

Each heavy load runs on a new cluster, directly at a member and through the proxy. It fails if kvorum exceeds a memory
limit, fails a client that keeps reading or the quiet client, restarts, or holds an election, or if the load has not
finished within 15 minutes. With --etcd, and no option that changes the loads, the run writes each overload table of
docs/speed.md whose loads it includes.

Each ordinary load runs on the last release without limits, and on this one at several limits. It fails if only this one
has an error, or takes more than twice the time, in two of three runs. The writes in flight that a load's own
election loses do not count. A part that the earlier release finished too quickly to have waited for the load's stall
may take longer by the stall's duration.
"""

import argparse
import functools
import tempfile
from collections.abc import Iterator, Mapping
from itertools import product
from pathlib import Path
from typing import Final

from kvorum import __version__
from kvorum.base.runtime.fd_limits import raise_fd_limit
from loadtest import options
from loadtest.generators import go_load
from loadtest.harness import source_trees
from loadtest.harness.launcher import Kind
from loadtest.overload import tables
from loadtest.overload.comparison import BASELINE, LIMITS_MIB, find_harm, fits
from loadtest.overload.loads import ARRIVALS, CROWDS, LOADS, LOCK_ARRIVALS, Load, mix
from loadtest.overload.ordinary import ORDINARY, draw
from loadtest.overload.run import Result, Settings, run_arrivals, run_crowd, run_load

HEAVY_OPTIONS: Final = (
    *("commit", "kind", "target", "tenant", "front_core"),
    *("member_mib", "proxy_mib", "sync_delay_ms", "clients", "size"),
)
"""With any of these, the results are not those that the manual describes."""


def describe(result: Result, *, is_verbose: bool) -> Iterator[str]:
    numbers = result.numbers
    cells = [f"{tier} {result.peak_mib(tier):,} MiB" for tier in result.peaks]
    if "peak_per_s" in numbers:
        peak, offered, completed = (numbers[f"{name}_per_s"] for name in ("peak", "offered", "completed"))
        cells.append(f"peak {peak:,.0f}/s; of {offered:,.0f}/s, {completed:,.0f}/s ({completed / peak:.0%}) in time")
        cells.append(f"last failure {numbers['recovery_s']:.1f} s afterwards")
    else:
        cells.append(f"{numbers['completed']:,.0f} completed, {numbers['failed']:,.0f} failed")
        cells.append(" and ".join(f"{seconds:.1f} s" for seconds in result.seconds))
    if result.quiet:
        p99, slowest, errors = (result.quiet.get(name, 0) for name in ("p99_ms", "max_ms", "failed"))
        cells.append(f"quiet client: p99 {p99:,.0f} ms, maximum {slowest:,.0f} ms, {errors:.0f} errors")
    if numbers:
        yield "; ".join(cells)
    if is_verbose:
        yield from (f"{tier}: {sizes}" for tier, sizes in result.peaks.items())
    yield from (f"{count} times: {text}" for text, count in result.errors.most_common(6))
    yield from result.violations


def report(label: str, result: Result, args: argparse.Namespace) -> Result:
    print(f"  {label:21} " + f"\n{'':26}".join(describe(result, is_verbose=args.verbose)), flush=True)
    return result


def servers_for(name: str, args: argparse.Namespace, tree: Path | None) -> Iterator[tuple[str, Settings]]:
    """The servers that get the heavy load with this name, each with its label.

    Unless options select one, the locks also run at the servers on which they have fared worst.
    """
    has_variants = name in LOCK_ARRIVALS and not (args.tenant or args.front_core)
    for kind, target in product(
        [args.kind] if args.kind else Kind, [args.target] if args.target else ("member", "proxy")
    ):
        settings = Settings(kind, target == "proxy", sync_delay_s=args.sync_delay_ms / 1000, tree=tree)
        if kind is Kind.ETCD:
            yield f"etcd {target}", settings
            continue
        if args.commit != BASELINE:
            settings = settings._replace(member_mib=args.member_mib, proxy_mib=args.proxy_mib)
        if settings.through_proxy:
            yield tables.PROXY, settings._replace(tenant=args.tenant)
            if has_variants:
                yield from ((label, settings._replace(tenant=tenant)) for tenant, label in tables.TENANTS.items())
        else:
            yield tables.MEMBER, settings._replace(has_front_core=args.front_core)
            if has_variants:
                yield tables.FRONT_CORE, settings._replace(has_front_core=True)


def run_heavy(name: str, load: Load | None, settings: Settings, args: argparse.Namespace) -> Result | None:
    """Runs a heavy load, or without one the arrivals or the crowd with this name. None if it does not apply."""
    if name in CROWDS:
        return run_crowd(CROWDS[name], settings) if settings.through_proxy else None
    if load is None:
        rounds = max(1, round(4 * args.size))
        return run_arrivals(ARRIVALS[name], settings, 10 * args.size, rounds)
    if not load.applies_to(is_kvorum=settings.kind is Kind.KVORUM, through_proxy=settings.through_proxy):
        return None
    parts = tuple(part.scaled(args.clients, args.size) for part in load.parts)
    return run_load(load._replace(parts=parts, tenants=load.tenants and parts[0].clients), settings)


def strain(name: str, load: Load | None, args: argparse.Namespace, tree: Path | None) -> dict[str, Result]:
    """Runs a heavy load at each of its servers. Returns the results by their labels."""
    results = {}
    for label, settings in servers_for(name, args, tree):
        try:
            result = run_heavy(name, load, settings, args)
        except go_load.LoadFailed as failure:  # for example, a proxy's clients wait for members that were killed
            result = Result(violations=[f"no result: {failure}"])
        if result is not None:
            results[label] = report(label, result, args)
    return results


def compare(load: Load, args: argparse.Namespace, trees: Mapping[str, Path]) -> bool:
    """Runs an ordinary load. Returns whether it was unharmed at all limits."""
    through_proxy = args.target == "proxy" if args.target and not load.tenants else load.through_proxy
    unlimited = Settings(Kind.KVORUM, through_proxy, sync_delay_s=args.sync_delay_ms / 1000)

    def run(commit: str, settings: Settings) -> Result:
        settings = (unlimited if commit == BASELINE else settings)._replace(tree=trees.get(commit))
        limit = f"{settings.member_mib} MiB" if settings.member_mib else "no limit"
        return report(f"{commit or 'checkout'}, {limit}", run_load(load, settings), args)

    baseline = functools.cache(lambda _number: run(BASELINE, unlimited))
    has_passed = True
    for limit in args.limit or LIMITS_MIB[: 1 if args.once else None]:
        settings = unlimited._replace(member_mib=limit, proxy_mib=limit and (load.proxy_mib or limit))
        if args.once:
            result = run(args.commit, settings)
            has_passed = has_passed and not result.errors and not result.violations
        elif not fits(baseline(0), settings):
            print(f"  does not count at {limit} MiB: {BASELINE} needs more than 60% of a limit", flush=True)
        else:
            for harm in find_harm(baseline, functools.partial(run, args.commit, settings)):
                print(f"  FAILED at {f'{limit} MiB' if limit else 'no limit'}: {harm}", flush=True)
                has_passed = False
    return has_passed


def main() -> int:
    parser = options.new_parser("overload", __doc__)
    groups = {"heavy": [*LOADS, "mixes", *ARRIVALS, *CROWDS], "ordinary": [*ORDINARY, "seeds"]}
    text = "; ".join(f"{group}, or some of {', '.join(names)}" for group, names in groups.items())
    parser.add_argument("loads", nargs="*", metavar="LOAD", help=f"{text} (default all)")
    parser.add_argument("--commit", default="", help="run the servers of this commit (default this checkout)")
    options.add_count(parser, "--member-mib", 512, "memory limit of a member under a heavy load; 0: none", 0)
    options.add_count(parser, "--proxy-mib", 256, "memory limit of the proxy under a heavy load; 0: none", 0)
    text = f"memory limit in MiB under an ordinary load, repeatable; 0: none (default each of {LIMITS_MIB})"
    parser.add_argument("--limit", type=options.bounded_int(0), action="append", help=text)
    text = "run an ordinary load once, by default without a limit, and fail on any error instead of comparing"
    parser.add_argument("--once", action="store_true", help=text)
    options.add_count(parser, "--sync-delay-ms", 0, "added to every fsync of the members, as on a slow disk", 0)
    options.add_count(parser, "--mixes", 3, "number of random heavy mixes")
    options.add_count(parser, "--seeds", 8, "number of random ordinary loads")
    options.add_count(parser, "--seed", 1, "seed of the first mix, and of the first random ordinary load", 0)
    parser.add_argument("--clients", type=options.positive_float, default=1.0, help="factor for a heavy load's clients")
    text = "factor for a heavy load's data sizes and durations"
    parser.add_argument("--size", type=options.positive_float, default=1.0, help=text)
    text = "the server that gets the load (default each for a heavy load; an ordinary one has its own)"
    parser.add_argument("--target", choices=("member", "proxy"), help=text)
    text = "the arrivals through kvorum's proxy come from a tenant of this kind"
    parser.add_argument("--tenant", choices=("keyspace", "prefix"), help=text)
    text = "for the arrivals at a kvorum member: its front does not share a CPU with the other servers"
    parser.add_argument("--front-core", action="store_true", help=text)
    parser.add_argument("--verbose", action="store_true", help="print the memory of each process")
    options.add_kind(parser, None)
    options.add_etcd(parser, "the etcd to compare heavy loads with")
    args = parser.parse_args()
    selected = {name for word in args.loads or groups for name in groups.get(word, [word])}
    if unknown := selected.difference(*groups.values()):
        parser.error(f"unknown loads: {', '.join(sorted(unknown))}")
    heavy: dict[str, Load | None] = {name: load for name, load in LOADS.items() if name in selected}
    heavy |= {f"mix {seed}": mix(seed) for seed in range(args.seed, args.seed + args.mixes) if "mixes" in selected}
    heavy |= {name: None for name in (*ARRIVALS, *CROWDS) if name in selected}
    ordinary = {name: load for name, load in ORDINARY.items() if name in selected}
    ordinary |= {f"seed {seed}": draw(seed) for seed in range(args.seed, args.seed + args.seeds) if "seeds" in selected}
    args.commit = BASELINE if args.commit.startswith(BASELINE) else args.commit
    commits = {args.commit, BASELINE if ordinary and not args.once else ""} - {""}
    if missing := [commit for commit in commits if not source_trees.has_commit(commit)]:
        parser.error(f"the git history lacks {', '.join(missing)}")
    raise_fd_limit()
    go_load.build("overload")  # so that a missing compiler does not look like a failure of each server
    failed = []
    results: dict[str, dict[str, Result]] = {}
    with tempfile.TemporaryDirectory(prefix="kvorum-trees-") as directory:
        trees = {commit: source_trees.export(commit, Path(directory, str(n))) for n, commit in enumerate(commits)}
        for name, load in (heavy | ordinary).items():
            print(f"{name}: {load.description}" if load else name, flush=True)
            if name in heavy:
                results[name] = strain(name, load, args, trees.get(args.commit))
                has_passed = not any(run.violations for label, run in results[name].items() if "kvorum" in label)
            else:
                has_passed = compare(ordinary[name], args, trees)
            if not has_passed:
                failed.append(name)
    if args.etcd and all(getattr(args, name) == parser.get_default(name) for name in HEAVY_OPTIONS):
        page = source_trees.REPOSITORY / "docs" / "speed.md"
        for table in tables.write_tables(results, f"kvorum {__version__} from a checkout, and {args.etcd}", page):
            print(f"wrote the table of {table} in docs/speed.md")
    if failed:
        print(f"failed: {', '.join(failed)}")
    return int(bool(failed))


if __name__ == "__main__":
    options.run_program(main)
