"""Strains the memory of three members with mTLS and of a proxy, and offers them three times their peak rate.

Each load runs on a new cluster, directly at a member and through the proxy. The exit status is 1 if kvorum exceeds a
memory limit, fails a client that keeps reading or the quiet client, restarts, or holds an election.
"""

from collections.abc import Iterator
from itertools import product

from kvorum.base.runtime.fd_limits import raise_fd_limit
from loadtest import options
from loadtest.harness.launcher import Kind
from loadtest.overload.loads import ARRIVALS, LOADS, mix
from loadtest.overload.run import Result, Settings, run_arrivals, run_load


def describe(result: Result, *, is_verbose: bool) -> Iterator[str]:
    numbers = result.numbers
    cells = [f"{tier} {result.peak_mib(tier):,} MiB" for tier in result.peaks]
    if "peak_per_s" in numbers:
        peak, offered, completed = (numbers[f"{name}_per_s"] for name in ("peak", "offered", "completed"))
        cells.append(f"peak {peak:,.0f}/s; of {offered:,.0f}/s, {completed:,.0f}/s ({completed / peak:.0%}) in time")
        cells.append(f"last failure {numbers['recovery_s']:.1f} s afterwards")
    else:
        cells.append(f"{numbers['completed']:,.0f} completed, {numbers['failed']:,.0f} failed")
    if result.quiet:
        p99, slowest, errors = (result.quiet.get(name, 0) for name in ("p99_ms", "max_ms", "failed"))
        cells.append(f"quiet client: p99 {p99:,.0f} ms, maximum {slowest:,.0f} ms, {errors:.0f} errors")
    yield "; ".join(cells)
    if is_verbose:
        yield from (f"{tier}: {sizes}" for tier, sizes in result.peaks.items())
        yield from (f"{count} times: {text}" for text, count in result.errors.most_common(4))
    yield from result.violations


def main() -> int:
    parser = options.new_parser(__doc__, "python -m loadtest.overload")
    names = [*LOADS, "mixes", *ARRIVALS]
    parser.add_argument("loads", nargs="*", metavar="LOAD", help=f"some of {', '.join(names)} (default all)")
    options.add_count(parser, "--member-mib", 512, "memory limit of a member; 0: none", 0)
    options.add_count(parser, "--proxy-mib", 256, "memory limit of the proxy; 0: none", 0)
    options.add_count(parser, "--sync-delay-ms", 0, "added to every fsync of the members, as on a slow disk", 0)
    options.add_count(parser, "--mixes", 3, "number of random mixes")
    options.add_count(parser, "--seed", 1, "seed of the first mix", 0)
    parser.add_argument("--clients", type=options.positive_float, default=1.0, help="factor for the number of clients")
    parser.add_argument("--size", type=options.positive_float, default=1.0, help="factor for data sizes and durations")
    parser.add_argument("--target", choices=("member", "proxy"), help="the server that gets the load (default each)")
    parser.add_argument("--verbose", action="store_true", help="print the memory of each process, and the errors")
    options.add_kind(parser, None)
    options.add_etcd(parser, "the etcd to compare with")
    args = parser.parse_args()
    if unknown := set(args.loads) - set(names):
        parser.error(f"unknown loads: {', '.join(sorted(unknown))}")
    selected = args.loads or names
    loads = {name: load for name, load in LOADS.items() if name in selected}
    loads |= {f"mix {seed}": mix(seed) for seed in range(args.seed, args.seed + args.mixes) if "mixes" in selected}
    raise_fd_limit()
    has_failed = False
    for name in (*loads, *(name for name in ARRIVALS if name in selected)):
        load = loads.get(name)
        print(f"{name}: {load.description}" if load else name, flush=True)
        for kind, target in product(
            [args.kind] if args.kind else Kind, [args.target] if args.target else ("member", "proxy")
        ):
            member_mib, proxy_mib = (args.member_mib, args.proxy_mib) if kind is Kind.KVORUM else (0, 0)
            settings = Settings(kind, target == "proxy", member_mib, proxy_mib, args.sync_delay_ms / 1000)
            if load is None:
                result = run_arrivals(ARRIVALS[name], settings, 10 * args.size, max(1, round(4 * args.size)))
            elif load.applies_to(is_kvorum=kind is Kind.KVORUM, through_proxy=settings.through_proxy):
                parts = tuple(part.scaled(args.clients, args.size) for part in load.parts)
                result = run_load(load._replace(parts=parts), settings)
            else:
                continue
            label = f"{'kvorum' if kind is Kind.KVORUM else 'etcd'} {target}"
            print(f"  {label:15}" + f"\n{'':19}".join(describe(result, is_verbose=args.verbose)), flush=True)
            has_failed = has_failed or (kind is Kind.KVORUM and bool(result.violations))
    return int(has_failed)


if __name__ == "__main__":
    options.run_program(main)
