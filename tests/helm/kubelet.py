"""A stand-in for the kubelet, which cannot run without a container runtime. It runs the pods of the namespace `test`.

A container has its pod's user, command, variables and volumes, and the read-only directory `image` as its root. Pods
share the loopback device, so 0.0.0.0 in a command becomes the pod's own address. A claim is a directory.
"""

import base64
import json
import os
import re
import socket
import ssl
import subprocess
import time
import urllib.request
from pathlib import Path
from typing import Any

POLL_SECONDS = 0.25
TLS = ssl.create_default_context(cafile="ca.crt")


def api(path: str, patch: Any = None) -> Any:
    request = urllib.request.Request(
        f"https://localhost:6443/api/v1/namespaces/test/{path}",
        json.dumps(patch).encode() if patch else None,
        {"Authorization": "Bearer admin", "Content-Type": "application/merge-patch+json"},
        method="PATCH" if patch else "GET",
    )
    with urllib.request.urlopen(request, context=TLS) as response:
        return json.load(response)


def secret(name: str) -> dict[str, str]:
    return {key: base64.b64decode(value).decode() for key, value in api(f"secrets/{name}")["data"].items()}


def expand(text: str, env: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], text)


class Pod:
    def __init__(self, pod: Any) -> None:
        self.metadata, self.spec = pod["metadata"], pod["spec"]
        self.user = self.spec["securityContext"]["runAsUser"]
        host = "{hostname}.{subdomain}.test.svc".format(**self.spec) if "subdomain" in self.spec else "localhost"
        self.address = socket.gethostbyname(host)
        self.volumes = {volume["name"]: self.directory(volume) for volume in self.spec.get("volumes", [])}
        # The running container, and those after it.
        self.containers = self.spec.get("initContainers", []) + self.spec["containers"]
        self.process = self.start()

    def directory(self, volume: Any) -> Path:
        if "hostPath" in volume:
            return Path(volume["hostPath"]["path"])
        path = Path("volumes", self.metadata["uid"], volume["name"])
        if claim := volume.get("persistentVolumeClaim"):
            path = Path("volumes", api(f"persistentvolumeclaims/{claim['claimName']}")["metadata"]["uid"])
        (path / "lost+found").mkdir(0o700, parents=True, exist_ok=True)
        os.chown(path, 0, self.spec["securityContext"]["fsGroup"])
        path.chmod(0o2775)

        if "secret" in volume:
            for name, content in secret(volume["secret"]["secretName"]).items():
                (path / name).write_text(content)
        return path

    def environment(self, container: Any) -> dict[str, str]:
        env = {"PATH": "/usr/local/bin"}
        for source in container.get("envFrom", []):
            env |= secret(source["secretRef"]["name"])
        for variable in container["env"]:
            match variable.get("valueFrom"):
                case {"fieldRef": {"fieldPath": path}}:
                    env[variable["name"]] = self.metadata[path.removeprefix("metadata.")]
                case {"secretKeyRef": {"name": name, "key": key}}:
                    env[variable["name"]] = secret(name)[key]
                case _:
                    env[variable["name"]] = expand(variable["value"], env)
        return env

    def start(self) -> subprocess.Popen[bytes]:
        container = self.containers[0]
        env = self.environment(container)
        script = ["mount --rbind image image"]
        for mount in container.get("volumeMounts", []):
            mode = "ro" if mount.get("readOnly") else "rw"
            script.append(f"mount --mkdir --bind -o {mode} {self.volumes[mount['name']]} image{mount['mountPath']}")
        script += ["mount -o remount,bind,ro image", 'exec env -i "$@"']

        command = ["unshare", "--mount", "sh", "-ec", "\n".join(script), "-", *map("=".join, env.items())]
        command += ["/usr/bin/unshare", "--root=image", f"--setuid={self.user}", f"--setgid={self.user}"]
        command += [expand(word, env).replace("0.0.0.0", self.address) for word in container["command"]]
        with open(f"pod-{self.metadata['name']}.log", "a") as log:
            return subprocess.Popen(command, stdout=log, stderr=log)

    def passes_probes(self) -> bool:
        container = self.containers[0]
        if "readinessProbe" not in container:
            return False
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        try:
            for probe in "startupProbe", "livenessProbe", "readinessProbe":
                get = container[probe]["httpGet"]
                urllib.request.urlopen(f"http://{self.address}:{ports[get['port']]}{get['path']}", timeout=2).close()
        except OSError:
            return False
        return True

    def step(self, phase: str) -> None:
        """Starts the next container or the same one again, and reports when the pod is first ready or complete."""
        code = self.process.poll()
        if code is None:
            if phase == "Pending" and self.passes_probes():
                self.report(phase="Running", conditions=[{"type": "Ready", "status": "True"}])
        elif code == 0 and self.spec["restartPolicy"] != "Always":
            if phase != "Succeeded":
                self.report(phase="Succeeded")
        else:
            if code == 0:
                self.containers = self.containers[1:] or self.containers
            self.process = self.start()

    def report(self, **status: Any) -> None:
        api(f"pods/{self.metadata['name']}/status", {"metadata": {"uid": self.metadata["uid"]}, "status": status})


def synchronize(running: dict[str, Pod]) -> None:
    wanted = {pod["metadata"]["uid"]: pod for pod in api("pods")["items"]}
    deleted = [running.pop(uid).process for uid in running.keys() - wanted.keys()]
    for process in deleted:
        process.terminate()
    for process in deleted:
        process.wait()

    for uid, pod in wanted.items():
        if uid not in running:
            running[uid] = Pod(pod)
        running[uid].step(pod["status"]["phase"])


def main() -> None:
    running: dict[str, Pod] = {}
    while True:
        try:
            synchronize(running)
        except OSError as error:
            # A secret may not exist yet, or a pod no longer.
            print(error, flush=True)
        time.sleep(POLL_SECONDS)


main()
