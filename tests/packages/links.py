"""Checks that each link in the Markdown files of unpacked packages leads to a file and a heading of its package.

usage: python3 tests/packages/links.py DIR...
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

# Links to other sites have a colon.
LINK = re.compile(r"\]\(([^():\s]+)\)")


def anchors(page: Path) -> set[str]:
    """The names that GitHub gives to the headings of a page."""
    headings = re.findall(r"^#+ (.*)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def dead_links(package: Path) -> Iterator[str]:
    pages = sorted(package.rglob("*.md"))
    if not pages:
        yield f"{package} has no manual"

    for page in pages:
        for link in LINK.findall(page.read_text()):
            path, _, anchor = link.partition("#")
            target = (page.parent / path).resolve() if path else page
            exists = target.is_relative_to(package) and target.exists()
            if not exists or (anchor and anchor not in anchors(target)):
                yield f"{page.relative_to(package)}: dead link to {link}"


if __name__ == "__main__":
    problems = [problem for package in sys.argv[1:] for problem in dead_links(Path(package).resolve())]
    sys.exit("\n".join(problems) or None)
