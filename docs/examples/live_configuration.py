"""Keeps the settings under `config/` in memory, and prints them after each change.

python live_configuration.py
kvorumctl put config/mode fast
"""

import argparse
from contextlib import suppress

from kvorum import Client

PREFIX = "config/"
DEFAULTS = {"mode": "safe"}


def follow(db: Client) -> None:
    with db.live(PREFIX) as config:
        while True:
            revision = config.revision  # read first, so that no change is missed
            print(DEFAULTS | {item.name.removeprefix(PREFIX): item.text for item in config.values()}, flush=True)
            config.changed(after=revision)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--endpoints", default="127.0.0.1:2379")
    with suppress(KeyboardInterrupt), Client(parser.parse_args().endpoints) as client:
        follow(client)
