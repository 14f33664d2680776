"""A client of the test's API server, for the namespace `test`."""

import json
import ssl
import urllib.request
from typing import Any

TLS = ssl.create_default_context(cafile="ca.crt")


def api(path: str, patch: Any = None, group: str = "api/v1") -> Any:
    request = urllib.request.Request(
        f"https://localhost:6443/{group}/namespaces/test/{path}",
        json.dumps(patch).encode() if patch else None,
        {"Authorization": "Bearer admin", "Content-Type": "application/merge-patch+json"},
        method="PATCH" if patch else "GET",
    )
    with urllib.request.urlopen(request, context=TLS) as response:
        return json.load(response)
