"""A stand-in for the kubelet, which cannot run without a container runtime. It runs the pods of the namespace `test`.

A container has its pod's user, command, variables and volumes, and the read-only directory `image` as its root. Pods
share the loopback device, so 0.0.0.0 in a command becomes the pod's own address. A claim is a directory.

Only images from `localhost/` can be pulled, and the pod NAME finds no node while the file `no-node-NAME` exists. The
reason of the condition `Ready` says why a pod is not ready.
"""

import base64
import os
import re
import socket
import subprocess
import time
import urllib.request
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from api import api

POLL_SECONDS = 0.25
RESTART_DELAY_SECONDS = 1
# A container that has run this long is no longer in a crash loop.
STABLE_SECONDS = 5
# A ready pod becomes unready after this many failed probes in a row, as in Kubernetes.
PROBE_FAILURES_MAX = 3
# Without a quorum, a probe waits for its timeout. That must not delay other pods.
PROBERS = ThreadPoolExecutor(max_workers=32)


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
        self.process: subprocess.Popen[bytes] | None = None
        self.started = 0.0
        self.probe: Future[bool] | None = None
        self.probe_failures = 0
        self.reason = ""

        # As with `kubectl logs`, the log has nothing of an earlier pod with this name.
        self.log = Path(f"pod-{self.metadata['name']}.log")
        if self.log.exists():
            with self.log.with_suffix(".earlier.log").open("ab") as earlier:
                earlier.write(self.log.read_bytes())
        self.log.write_text("")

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

    def start(self) -> None:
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
        with self.log.open("a") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)
        self.started = time.monotonic()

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

    def step(self) -> None:
        """Starts the next container or the same one again, and reports the pod's state."""
        if self.process is None:
            if Path(f"no-node-{self.metadata['name']}").exists():
                self.report("Pending", "Unschedulable")
            elif not self.containers[0]["image"].startswith("localhost/"):
                self.report("Pending", "ErrImagePull")
            else:
                self.start()
                self.report("Running", "Unready")
            return

        code = self.process.poll()
        policy = self.spec["restartPolicy"]
        if code is None:
            self.check_readiness()
        elif code == 0 and policy != "Always":
            self.report("Succeeded", "PodCompleted")
        elif policy == "Never":
            self.report("Failed", "PodFailed")
        elif code == 0 and len(self.containers) > 1:
            del self.containers[0]
            self.start()
        else:
            self.report("Running", "CrashLoopBackOff")
            if time.monotonic() > self.started + RESTART_DELAY_SECONDS:
                self.start()

    def check_readiness(self) -> None:
        if self.probe:
            if not self.probe.done():
                return
            self.probe_failures = 0 if self.probe.result() else self.probe_failures + 1
            if self.probe_failures == 0:
                self.report("Running", "Ready")
            elif self.probe_failures >= PROBE_FAILURES_MAX and time.monotonic() > self.started + STABLE_SECONDS:
                self.report("Running", "Unready")
        self.probe = PROBERS.submit(self.passes_probes)

    def report(self, phase: str, reason: str) -> None:
        if reason == self.reason:
            return
        condition = {"type": "Ready", "status": str(reason == "Ready"), "reason": reason}
        status = {"phase": phase, "conditions": [condition]}
        api(f"pods/{self.metadata['name']}/status", {"metadata": {"uid": self.metadata["uid"]}, "status": status})
        self.reason = reason


def synchronize(running: dict[str, Pod]) -> None:
    wanted = {pod["metadata"]["uid"]: pod for pod in api("pods")["items"]}
    deleted = [process for uid in running.keys() - wanted.keys() if (process := running.pop(uid).process)]
    for process in deleted:
        process.terminate()
    for process in deleted:
        process.wait()

    for uid, pod in wanted.items():
        try:
            if uid not in running:
                running[uid] = Pod(pod)
            running[uid].step()
        except OSError as error:
            # A secret may not exist yet, or a pod no longer.
            print(pod["metadata"]["name"], error, flush=True)


def main() -> None:
    running: dict[str, Pod] = {}
    while True:
        try:
            synchronize(running)
        except OSError as error:
            print(error, flush=True)
        time.sleep(POLL_SECONDS)


main()
