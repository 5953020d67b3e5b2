"""Stands in for the scheduler, the kubelet, the volumes and the DNS of Kubernetes, in the sandbox of the script `chart`.

usage: kubelet.py VOLUMES

It runs the commands of every pod with the programs of this machine: in the pod's own network, with its mounts and variables, as
its user, and under /run/seccomp.json. It asks the readiness probe, and reports the pod's status. It runs no other probe or hook,
enforces no resources or network policies, and does not update the files of a running pod. A service leads to one ready pod.

/run/pods/NAMESPACE/POD has the pod's `log`, the `pid` of its container, and `exec`, which runs a command as `kubectl exec` does.
"""

import base64
import contextlib
import itertools
import json
import re
import shlex
import shutil
import ssl
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

Json = dict[str, Any]

SERVER = "10.0.0.254"
VOLUMES = Path(sys.argv[1])
TRUST = ssl.create_default_context(cafile="/run/kubernetes/apiserver.crt")
TOKEN = Path("/run/kubernetes/token").read_text().strip()
NUMBERS = itertools.count(1)


def api(path: str, method: str = "GET", body: Json | None = None) -> Json:
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"https://{SERVER}/api/v1/{path}", data, headers, method=method)
    with urllib.request.urlopen(request, context=TRUST, timeout=30) as response:
        answer: Json = json.load(response)
    return answer


class Pod:
    """One pod, from its binding to its removal."""

    def __init__(self, pod: Json) -> None:
        self.metadata: Json = pod["metadata"]
        self.spec: Json = pod["spec"]
        self.user: int = self.spec["securityContext"]["runAsUser"]
        self.number = next(NUMBERS)
        self.address = f"10.0.0.{self.number}"
        self.namespace = f"namespaces/{self.metadata['namespace']}"
        self.path = f"{self.namespace}/pods/{self.metadata['name']}"
        self.folder = Path("/run/pods", self.metadata["namespace"], self.metadata["name"])
        self.is_ready = False
        self.deleted = threading.Event()

    def live(self) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        api(f"{self.path}/binding", "POST", {"metadata": {"name": self.metadata["name"]}, "target": {"name": "machine"}})
        network = f"pod-{self.number}"
        commands = f"""ip netns add {network}
            ip link add {network} master bridge up type veth peer name eth0 netns {network}
            ip -n {network} address add {self.address}/24 dev eth0
            ip -n {network} link set eth0 up
            ip -n {network} link set lo up"""
        subprocess.run(["sh", "-ec", commands], check=True)
        volumes = self.wait_for_volumes()
        [main] = self.spec["containers"]
        for container in [*self.spec.get("initContainers", []), main]:
            restarts = container is main and self.spec["restartPolicy"] == "Always"
            while not self.deleted.is_set() and (self.run(container, volumes, container is main) != 0 or restarts):
                self.deleted.wait(1)
        self.report("Succeeded", False)
        self.deleted.wait()
        shutil.rmtree(self.folder)
        # The API server removes a pod that has ended by itself.
        with contextlib.suppress(urllib.error.HTTPError):
            api(self.path, "DELETE", {"gracePeriodSeconds": 0, "preconditions": {"uid": self.metadata["uid"]}})

    def wait_for_volumes(self) -> dict[str, Path]:
        while not self.deleted.is_set():
            try:
                return {volume["name"]: self.volume(volume) for volume in self.spec["volumes"]}
            except urllib.error.HTTPError as error:
                print(f"{self.path} waits for {error.url}: {error}", flush=True)
                self.deleted.wait(0.5)
        return {}

    def volume(self, volume: Json) -> Path:
        folder = Path(f"/run/volumes/{self.number}/{volume['name']}")
        if claim := volume.get("persistentVolumeClaim"):
            folder = VOLUMES / api(f"{self.namespace}/persistentvolumeclaims/{claim['claimName']}")["metadata"]["uid"]
        folder.mkdir(parents=True, exist_ok=True)
        group = self.spec["securityContext"]["fsGroup"]
        if source := volume.get("projected") or volume.get("secret"):
            for part in source.get("sources") or [{"secret": {**source, "name": source["secretName"]}}]:
                for name, content in self.files(part).items():
                    (folder / name).parent.mkdir(exist_ok=True)
                    (folder / name).write_bytes(content)
                    (folder / name).chmod(source["defaultMode"])
        else:
            folder.chmod(0o2775)
        subprocess.run(["chgrp", "-R", str(group), folder], check=True)
        return folder

    def files(self, part: Json) -> dict[str, bytes]:
        [(kind, source)] = part.items()
        if kind == "serviceAccountToken":
            answer = api(f"{self.namespace}/serviceaccounts/{self.spec['serviceAccountName']}/token", "POST", {"spec": {}})
            return {source["path"]: answer["status"]["token"].encode()}
        data = api(f"{self.namespace}/{kind.lower()}s/{source['name']}")["data"]
        items = source.get("items") or [{"key": key, "path": key} for key in data]
        return {it["path"]: base64.b64decode(data[it["key"]]) if kind == "secret" else data[it["key"]].encode() for it in items}

    def variables(self, container: Json) -> dict[str, str]:
        variables = {"PATH": "/usr/local/bin:/usr/bin:/bin", "HOME": "/var/lib/ringkv", "LD_LIBRARY_PATH": "/run/libraries"}
        for source in container.get("envFrom", []):
            variables |= {name: value.decode() for name, value in self.files({"secret": source["secretRef"]}).items()}
        for it in container.get("env", []):
            field = it.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
            variables[it["name"]] = self.metadata[field.removeprefix("metadata.")] if field else it.get("value", "")
        return variables

    def run(self, container: Json, volumes: dict[str, Path], is_main: bool) -> int:
        """Runs a container until it ends, and returns its exit code."""
        variables = self.variables(container)
        words = [*container.get("command", ["ringkv"]), *container.get("args", [])]
        words = [re.sub(r"\$\$|\$\((\w+)\)", lambda it: variables.get(it[1], it[0]) if it[1] else "$", word) for word in words]
        confine = ["setpriv", f"--reuid={self.user}", f"--regid={self.user}", "--clear-groups", "--no-new-privs", "env", "-iC/"]
        confine += [f"{name}={value}" for name, value in variables.items()]
        confine += ["/usr/bin/python3", "/run/seccomp.py", "/run/seccomp.json"]
        lines = [f"hostname {self.metadata['name']}"]
        for mount in container.get("volumeMounts", []):
            mode = "ro" if mount.get("readOnly") else "rw"
            lines.append(f"mount --mkdir --bind -o {mode} {shlex.quote(str(volumes[mount['name']]))} {mount['mountPath']}")
        # The user could write nowhere else in the root file system.
        lines += [f"mount -t tmpfs -o ro tmpfs {folder}" for folder in ["/tmp", "/var/tmp"]]
        script = "\n".join([*lines, f"exec {shlex.join(confine + words)}"])
        command = ["ip", "netns", "exec", f"pod-{self.number}", "unshare", "--uts", "sh", "-ec", script]
        with (self.folder / "log").open("a") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        if is_main:
            (self.folder / "pid").write_text(str(process.pid))
            (self.folder / "exec").write_text(f'exec nsenter --target {process.pid} -m -n -u {shlex.join(confine)} "$@"\n')
        while process.poll() is None and not self.deleted.wait(0.1):
            if is_main and (is_ready := self.probe(container)) != self.is_ready:
                self.report("Running", is_ready)
        process.terminate()
        try:
            return process.wait(self.spec["terminationGracePeriodSeconds"])
        except subprocess.TimeoutExpired:
            process.kill()
            return process.wait()

    def probe(self, container: Json) -> bool:
        if not (get := container.get("readinessProbe", {}).get("httpGet")):
            return True
        [port] = [it["containerPort"] for it in container["ports"] if it["name"] == get["port"]]
        self.deleted.wait(0.3)
        try:
            with urllib.request.urlopen(f"http://{self.address}:{port}{get['path']}", timeout=2):
                return True
        except OSError:
            return False

    def report(self, phase: str, is_ready: bool) -> None:
        self.is_ready = is_ready
        conditions = [{"type": "Ready", "status": str(is_ready)}]
        api(f"{self.path}/status", "PATCH", {"status": {"phase": phase, "conditions": conditions}})


def hosts(pods: list[Pod]) -> str:
    """Returns the text of /etc/hosts."""
    lines = ["127.0.0.1 localhost", f"{SERVER} kubernetes.default.svc"]
    for service in api("services")["items"]:
        name, namespace, spec = service["metadata"]["name"], service["metadata"]["namespace"], service["spec"]
        selected = [it for it in pods if it.metadata["namespace"] == namespace and "selector" in spec]
        selected = [it for it in selected if spec["selector"].items() <= it.metadata["labels"].items()]
        selected = [it for it in selected if it.is_ready or spec.get("publishNotReadyAddresses")]
        lines += [f"{it.address} {name}.{namespace}.svc" for it in selected[:1]]
        named = [it for it in selected if it.spec.get("subdomain") == name]
        lines += [f"{it.address} {it.spec['hostname']}.{name}.{namespace}.svc" for it in named]
    # With a constant length, the file can be overwritten while it is read.
    return "\n".join(lines).ljust(4095) + "\n"


def main() -> None:
    pods: dict[str, Pod] = {}
    while True:
        listed = {pod["metadata"]["uid"]: pod for pod in api("pods")["items"]}
        for uid, pod in listed.items():
            if uid not in pods:
                pods[uid] = Pod(pod)
                threading.Thread(target=pods[uid].live, daemon=True).start()
        for uid, known in pods.items():
            if uid not in listed or "deletionTimestamp" in listed[uid]["metadata"]:
                known.deleted.set()
        with open("/etc/hosts", "r+") as file:
            file.write(hosts([pods[uid] for uid in listed]))
        time.sleep(0.3)


main()
