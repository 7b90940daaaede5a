"""Searches for the tenant's request that causes the longest step of the apply or watch process.

Each seed generates a history and requests. Times are CPU time, as the least of three replays. The longest step is
printed with its input, which is shrunk if the step exceeds the bound. The exit status is then 1.
"""

import argparse
import sys
import time

from loadtest import options
from tests.worst_step.search import finds_in, generate, shrink


def parse_arguments():
    parser = argparse.ArgumentParser("python -m tests.worst_step", description=__doc__)
    options.add_count(parser, "--seed", 1, "the first seed", lowest=0)
    options.add_count(parser, "--seeds", 1000, "the maximum number of seeds")
    options.add_count(parser, "--seconds", 120, "no further seed starts after this time")
    options.add_count(parser, "--shrink-seconds", 60, "the time for shrinking", lowest=0)
    options.add_count(parser, "--bound-ms", 25, "the longest step that passes")
    return parser.parse_args()


def describe(find):
    return f"{find.step.cpu_s * 1000:4.0f} ms in {find.step.process}: {find.case[-1]}"


def search(args):
    """Prints each step above the bound, and returns the longest of all."""
    bound_s, deadline, worst = args.bound_ms / 1000, time.monotonic() + args.seconds, None
    for seed in range(args.seed, args.seed + args.seeds):
        finds = finds_in(generate(seed), bound_s)
        above = [find for find in finds if find.step.cpu_s > bound_s]
        print(f"seed {seed}: {'MISSED' if above else 'ok'}", *map(describe, above), sep="\n  ", flush=True)
        if worst is None or finds[0].step > worst.step:
            worst = finds[0]
        if time.monotonic() >= deadline:
            break
    if worst.step.cpu_s <= bound_s:  # it may have been replayed only once
        return finds_in(worst.case, 0)[0]
    return worst


def main():
    args = parse_arguments()
    bound_s = args.bound_ms / 1000
    worst = search(args)
    print(f"longest step: {describe(worst)}", flush=True)
    is_missed = worst.step.cpu_s > bound_s
    if is_missed:
        deadline = time.monotonic() + args.shrink_seconds
        worst = shrink(worst, bound_s, lambda: time.monotonic() < deadline)
        print(f"after shrinking: {describe(worst)}")
    print("input:", *worst.case, sep="\n  ")
    sys.exit(int(is_missed))


if __name__ == "__main__":
    main()
