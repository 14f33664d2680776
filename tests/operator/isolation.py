"""Separates a test's members from the machine's other processes and ports."""

import os
import signal
import subprocess
import sys


def isolate() -> None:
    """Continues in new namespaces, where every port is free and no member outlives this process."""
    if "OPERATOR_ISOLATED" not in os.environ:
        unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        unshare += ["--map-root-user"] * (os.getuid() != 0)
        os.execvpe("unshare", [*unshare, sys.executable, *sys.argv], {**os.environ, "OPERATOR_ISOLATED": "1"})
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # The first process of a namespace ignores signals that have no handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
