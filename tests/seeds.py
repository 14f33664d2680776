"""The seeds of random scripts, chosen as in tests/testkit/src/seed.rs. `seeds.py FIRST COUNT` prints them."""

import os
import random
import sys


def seeds(first: int, count: int) -> range:
    """Consecutive seeds. TRILITH_SEED, which is `fresh` or a number, replaces the first."""
    if chosen := os.environ.get("TRILITH_SEED"):
        first = random.randrange(1_000_000) if chosen == "fresh" else int(chosen)
        print(f"replay with TRILITH_SEED={first}", file=sys.stderr)
    return range(first, first + count)


if __name__ == "__main__":
    print(*seeds(*map(int, sys.argv[1:])), sep="\n")
