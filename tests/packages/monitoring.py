"""monitoring.py WORK: checks the dashboard and the alerts with promtool, and against the metrics saved in WORK."""

import json
import re
import subprocess
import sys
from pathlib import Path

import yaml

WORK = Path(sys.argv[1])

# The labels of each metric. Prometheus adds the metric `up` and the labels `job` and `instance`.
exported = {"up": {"job", "instance"}}
for file in WORK.glob("*.metrics"):
    for name, rest in re.findall(r"^(\w+)(.*)", file.read_text(), re.MULTILINE):
        exported.setdefault(name, {"job", "instance"}).update(re.findall(r'(\w+)="', rest))


def unknown_names(expression):
    """Returns the words that are not PromQL, an exported metric or a label of the expression's metrics."""
    bare = re.sub(r'"[^"]*"|\[.*?\]|\w+\(|\b(sum by|count by|max by|and on|or|unless|offset)\b', " ", expression)
    words = set(re.findall(r"\b[A-Za-z_]\w*", bare))
    metrics = words & exported.keys()
    return words.difference(metrics, *(exported[metric] for metric in metrics))


assert unknown_names('sum by (To) (rate(os_fd_used{job="a"}[5m])) / missing') == {"To", "missing"}

dashboard = json.loads(Path("packaging/monitoring/dashboard.json").read_text())
queries = [target for panel in dashboard["panels"] for target in panel["targets"]]
variables = [{"expr": each["query"]} for each in dashboard["templating"]["list"] if each["type"] == "query"]
[alerts] = yaml.safe_load(Path("packaging/monitoring/alerts.yaml").read_text())["groups"]
for query in queries + variables + alerts["rules"]:
    legend = re.findall(r"{{(\w+)}}", query.get("legendFormat", ""))
    unknown = unknown_names(" ".join([query["expr"], *legend]))
    assert not unknown, f"no member exports {unknown}: {query['expr']}"
for rule in alerts["rules"]:
    assert f'"{rule["alert"]}"' in Path("tests/packages/alerts.yaml").read_text(), f"{rule['alert']} has no test"

rules = [
    {"record": f"query{number}", "expr": query["expr"].replace("$__rate_interval", "1m")}
    for number, query in enumerate(queries)
]
(WORK / "dashboard.yaml").write_text(yaml.dump({"groups": [{"name": "dashboard", "rules": rules}]}))
subprocess.check_call(["promtool", "check", "rules", WORK / "dashboard.yaml"])
subprocess.check_call(["promtool", "test", "rules", "tests/packages/alerts.yaml"])
