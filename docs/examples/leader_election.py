"""Runs a job on only one of several hosts. Start it twice with different names, then stop the leader.

python leader_election.py host-1
"""

import argparse
import time
from contextlib import suppress

from kvorum import Client, LockLost, Put, Timeout, Unavailable


def lead(db: Client, name: str) -> None:
    with db.campaign("scheduler", name, ttl=10) as term:
        print(f"{name} leads with fencing token {term.fence}", flush=True)
        # The guard rejects the write of a leader that was paused and has been replaced.
        while db.txn(when=[term.held], then=[Put("jobs/last-run-by", name)]):
            time.sleep(0.5)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("name")
    parser.add_argument("--endpoints", default="127.0.0.1:2379")
    args = parser.parse_args()
    with suppress(KeyboardInterrupt), Client(args.endpoints) as client:
        while True:
            try:
                lead(client, args.name)
            except (LockLost, Unavailable, Timeout) as error:
                print(f"campaigning again: {error}", flush=True)
