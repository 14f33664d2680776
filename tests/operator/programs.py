"""Finds the binaries of Trilith and of etcd's releases."""

import argparse
import os
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

TRILITH = "Trilith"
# The release that Trilith is compared with, and that `export --in-place` writes for.
ETCD = "3.7"
RESTORE_TOOLS = ["3.4", "3.5.37", "3.6.18", ETCD, TRILITH]


@dataclass(frozen=True)
class Programs:
    trilith: Path
    etcd: Path

    def path(self, release: str, program: str) -> Path:
        if release == "3.4":
            # Debian's release has no etcdutl yet.
            return Path("/usr/bin", program.replace("etcdutl", "etcdctl"))
        directory = {TRILITH: self.trilith, ETCD: self.etcd}.get(release, self.etcd / release)
        return directory.resolve() / program

    def require(self, program: str, releases: Iterable[str]) -> None:
        remedies = {
            TRILITH: "run `cargo build --workspace`, or set --binaries",
            ETCD: f"run `tests/etcd37/build {self.etcd}`, or set --etcd",
            "3.4": "run `apt-get install etcd-server etcd-client`",
        }
        for release in releases:
            if not self.path(release, program).is_file():
                remedy = remedies.get(release, f"run `tests/etcd37/build {self.etcd} {release}`")
                sys.exit(f"{self.path(release, program)} is missing: {remedy}")


def add_directory_options(parser: argparse.ArgumentParser) -> None:
    target = Path(os.environ.get("CARGO_TARGET_DIR", Path(__file__).resolve().parents[2] / "target"))
    profile = os.environ.get("TRILITH_PROFILE", "debug")
    etcd = os.environ.get("ETCD37", target / "etcd37")
    parser.add_argument("--binaries", type=Path, default=target / profile, help="has etcd, etcdctl and etcdutl")
    parser.add_argument("--etcd", type=Path, default=etcd, help="filled by tests/etcd37/build; default: $ETCD37")
