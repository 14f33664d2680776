"""containers.py WORK: runs the image, the compose file and the manifests, and saves the metrics of their members.

It needs no container engine. Each member runs in the image's read-only file system, with the user, command, variables
and volumes of its description, and in its own network namespace. `run` calls it in private namespaces.
"""

import itertools
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import yaml

WORK = Path(sys.argv[1])
HOST_NUMBERS = itertools.count(1)
TIMEOUT_SECONDS = 120


def run(*command):
    return subprocess.check_output(command, text=True).strip()


class Container:
    def __init__(self, host, image, volumes, user=None):
        self.config = json.loads(run("buildah", "inspect", "--type=image", image))["OCIv1"]["config"]
        self.user = user or self.config["User"]
        self.env = dict(variable.split("=", 1) for variable in self.config["Env"])
        self.root = run("buildah", "mount", run("buildah", "from", "--pull-never", image))
        number = next(HOST_NUMBERS)
        self.name, self.ip = f"host{number}", f"192.0.2.{number}"
        with open(WORK / "hosts", "a") as hosts:
            print(self.ip, host, file=hosts)
        run("bash", "-ec", """
            name=$1 ip=$2 root=$3 hosts=$4
            ip netns add $name
            ip link add $name master switch up type veth peer name eth0 netns $name
            ip -n $name address add $ip/24 dev eth0
            ip -n $name link set eth0 up
            ip -n $name link set lo up
            mount --bind "$root" "$root"
            mount --mkdir -t proc none "$root/proc"
            install -D /dev/null "$root/etc/hosts"
            mount --bind "$hosts" "$root/etc/hosts"
            for volume in "${@:5}"; do mount --mkdir --bind "$root$volume" "$root$volume"; done
            mount -o remount,bind,ro "$root"
        """, "-", self.name, self.ip, self.root, WORK / "hosts", *volumes)
        self.on_host = ["nsenter", f"--net=/run/netns/{self.name}"]

    def inside(self, *command):
        uid, gid = self.user.split(":")
        return [
            *self.on_host, "env", "-i", *(f"{name}={value}" for name, value in self.env.items()),
            "/usr/bin/unshare", "--root", self.root, "--wd", self.config["WorkingDir"], "-S", uid, "-G", gid, *command,
        ]

    def start(self, command):
        self.command = command = list(command)
        self.log = tempfile.TemporaryFile("w+")
        self.process = subprocess.Popen(self.inside(*command), stderr=self.log)

    def wait_for(self, command):
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while (result := subprocess.run(command, capture_output=True, text=True)).returncode != 0:
            if self.process.poll() is not None or time.monotonic() > deadline:
                self.log.seek(0)
                sys.exit(f"{self.log.read()}FAILED: {command}: {result.stderr}")
            time.sleep(0.1)
        return result.stdout

    def curl(self, *arguments):
        return self.wait_for([*self.on_host, "curl", "-fsS", "--noproxy", "*", "--max-time", "20", *arguments])


def check_cluster(title, members, *flags):
    first = members[0]
    first.wait_for(first.inside("etcdctl", *flags, "put", "key", title))
    first.wait_for(first.inside("etcdctl", *flags, "endpoint", "health", "--cluster"))
    for member in members:
        assert member.wait_for(member.inside("etcdctl", *flags, "get", "key")) == f"key\n{title}\n"
    print(f"ok: {title}")


def check_lost_volume(title, members):
    """Empties the volume of the first member, which must come back with a new id and the cluster's data."""
    lost, other = members[:2]
    before = other.wait_for(other.inside("etcdctl", "member", "list"))
    lost.process.kill()
    lost.process.wait()
    for entry in Path(f"{lost.root}/var/lib/etcd").iterdir():
        shutil.rmtree(entry)

    # This shortens the wait for the old member's silence.
    lost.env |= {"ETCD_HEARTBEAT_INTERVAL": "50", "ETCD_ELECTION_TIMEOUT": "250"}
    lost.start(lost.command)
    assert lost.wait_for(lost.inside("etcdctl", "get", "key")) == f"key\n{title}\n"
    after = other.wait_for(other.inside("etcdctl", "member", "list"))
    assert len(after.splitlines()) == 3 and after != before, after
    print(f"ok: {title} after the loss of a volume")


def save_metrics(member, port):
    (WORK / f"{member.name}.metrics").write_text(member.curl(f"127.0.0.1:{port}/metrics"))


def test_image():
    member = Container("single", "localhost/trilith", ["/var/lib/etcd"])
    # The metrics of the backup exist only with a target.
    member.env["ETCD_TRILITH_BACKUP_URL"] = "/var/lib/etcd/backup"
    member.start(member.config["Cmd"])
    check_cluster("the image", [member])
    assert os.stat(f"{member.root}/var/lib/etcd/default.etcd").st_uid == 65532
    # The metric of alarms exists only while one is active.
    member.curl(f"{member.ip}:2379/v3/maintenance/alarm", "-d", '{"action":"ACTIVATE","alarm":"NOSPACE"}')
    save_metrics(member, 2379)


def test_compose():
    run("docker-compose", "-f", "packaging/compose.yaml", "config", "--quiet")
    services = yaml.safe_load(Path("packaging/compose.yaml").read_text())["services"]
    members = []
    for name, service in services.items():
        member = Container(name, service["image"], [volume.split(":")[1] for volume in service["volumes"]])
        member.env |= service["environment"]
        member.start(shlex.split(service["command"]))
        members.append(member)
    assert len(members) == 3
    for member, service in zip(members, services.values()):
        member.wait_for(member.inside(*service["healthcheck"]["test"][1:]))
    check_cluster("the compose file", members)
    save_metrics(members[0], 2379)
    check_lost_volume("the compose file", members)


class Pod(Container):
    def __init__(self, host, spec):
        [self.spec] = spec["containers"]
        volumes = [mount["mountPath"] for mount in self.spec["volumeMounts"]]
        user = "{runAsUser}:{runAsGroup}".format(**spec["securityContext"])
        super().__init__(host, self.spec["image"], volumes, user)

    def start_with(self, fields):
        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda found: self.env[found[1]], text)

        for variable in self.spec["env"]:
            value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            self.env[variable["name"]] = expand(value)
        self.start(map(expand, self.spec["command"]))

    def probe(self):
        ports = {port["name"]: port["containerPort"] for port in self.spec["ports"]}
        for probe in "startupProbe", "livenessProbe", "readinessProbe":
            get = self.spec[probe]["httpGet"]
            assert self.curl(f"{get.get('host', self.ip)}:{ports[get['port']]}{get['path']}") == "ok\n"


def test_stateful_set():
    peers, clients, budget, stateful = yaml.safe_load_all(Path("packaging/kubernetes/statefulset.yaml").read_text())
    spec = stateful["spec"]
    labels = spec["template"]["metadata"]["labels"]
    assert peers["spec"]["selector"] == clients["spec"]["selector"] == labels
    assert budget["spec"]["selector"] == spec["selector"] == {"matchLabels": labels}
    assert spec["serviceName"] == peers["metadata"]["name"]
    pods = []
    for ordinal in range(spec["replicas"]):
        name = f"{stateful['metadata']['name']}-{ordinal}"
        pods.append(Pod(f"{name}.{spec['serviceName']}.test.svc", spec["template"]["spec"]))
        pods[-1].start_with({"metadata.name": name, "metadata.namespace": "test"})
    for pod in pods:
        pod.probe()
    check_cluster("the StatefulSet", pods)
    check_lost_volume("the StatefulSet", pods)


def test_static_pod():
    pod = Pod("node", yaml.safe_load(Path("packaging/kubernetes/static-pod.yaml").read_text())["spec"])
    pki = "/etc/kubernetes/pki/etcd"
    signed = f"-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{pod.ip}"
    for name, options in ("ca", ""), ("server", signed), ("peer", signed):
        command = f"openssl req -x509 -newkey ed25519 -nodes -subj /CN={name} -keyout {name}.key -out {name}.crt"
        subprocess.run(f"{command} {options}".split(), cwd=pod.root + pki, check=True, capture_output=True)
    pod.start_with({"spec.nodeName": "node", "status.hostIP": pod.ip})
    pod.probe()
    tls = f"--cacert={pki}/ca.crt", f"--cert={pki}/peer.crt", f"--key={pki}/peer.key"
    check_cluster("the static pod", [pod], f"--endpoints=https://{pod.ip}:2379", *tls)
    save_metrics(pod, 2381)


# Members, mounts and links end with the namespaces.
assert os.getpid() == 1, "start this script through tests/packages/run"
run("mount", "-t", "tmpfs", "none", "/run")
run("ip", "link", "add", "switch", "up", "type", "bridge")
(WORK / "hosts").write_text("127.0.0.1 localhost\n")
test_image()
test_compose()
test_stateful_set()
test_static_pod()
