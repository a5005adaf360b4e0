"""Drives one release of the chart with kubectl and helm."""

import json
import os
import subprocess
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
CHART = HERE.parent / "holdfast"


class Failure(Exception):
    pass


def check(condition, message):
    if not condition:
        raise Failure(message)


def run(*argv, stdin=""):
    done = subprocess.run(argv, input=stdin, text=True, capture_output=True, check=False)
    check(done.returncode == 0, f"{' '.join(map(str, argv))}:\n{done.stdout}{done.stderr}")
    return done.stdout


def wait(what, condition):
    """Polls until `condition` returns a true value without failing, and returns that value."""
    deadline, cause = time.monotonic() + 300, ""
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except Failure as failure:
            cause = failure
        time.sleep(1)
    raise Failure(f"timed out waiting for {what}. {cause}")


def is_ready(pod):
    conditions = {it["type"]: it["status"] for it in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def image_values(image):
    repository, tag = image.rsplit(":", 1)
    return {"image.repository": repository, "image.tag": tag}


class Namespace:
    def __init__(self, context, name):
        self.context, self.name = context, name
        self.kubectl_argv = ["kubectl", "--context", context, "--namespace", name]

    def kubectl(self, *args, stdin=""):
        return run(*self.kubectl_argv, *args, stdin=stdin)

    def helm(self, *args):
        return run("helm", "--kube-context", self.context, "--namespace", self.name, *args)

    def get(self, *args):
        return json.loads(self.kubectl("get", "--output=json", *args))

    def create(self, version, kind, metadata, **fields):
        manifest = {"apiVersion": version, "kind": kind, "metadata": metadata, **fields}
        self.kubectl("create", "--filename=-", stdin=json.dumps(manifest))


class Release:
    def __init__(self, namespace, name, mode, options):
        self.namespace, self.name, self.mode, self.options = namespace, name, mode, options
        self.kubectl, self.helm = namespace.kubectl, namespace.helm
        self.selector = f"--selector=app.kubernetes.io/instance={name}"
        self.chart, self.writer = options.chart, None
        self.values = {
            "fullnameOverride": name,
            "mode": mode,
            "podLabels.holdfast-test": namespace.name,
            "resources.limits.memory": "256Mi",
            "resources.requests.cpu": "50m",
            "persistence.size": "2Gi",
            **image_values(options.image),
        }

    def helm_args(self, changes):
        values = [f"--set-json={k}={json.dumps(v)}" for k, v in (self.values | changes).items()]
        return [self.name, self.chart, *values, *(f"--set={it}" for it in self.options.set)]

    def upgrade(self, changes, *flags):
        args = self.helm_args(changes)
        self.helm("upgrade", "--install", "--wait", "--timeout=10m", *args, *flags)
        self.values |= changes

    def run_job(self, template, values):
        """Creates the Job of one template, waits until it succeeds, and returns its name."""
        args = [f"--show-only=templates/{template}.yaml", *self.helm_args(values)]
        manifest = self.helm("template", *args)
        job = self.kubectl("create", "--filename=-", "--output=name", stdin=manifest).strip()
        self.kubectl("wait", job, "--for=condition=Complete", "--timeout=2m")
        return job

    def revision(self):
        return str(json.loads(self.helm("status", self.name, "--output=json"))["version"])

    def uninstall(self):
        self.helm("uninstall", self.name, "--ignore-not-found")
        self.kubectl("delete", "statefulset,deployment,pod,pvc", self.selector)

    def pods(self):
        pods = self.namespace.get("pods", f"{self.selector},app.kubernetes.io/component=server")
        return {it["metadata"]["name"]: it for it in pods["items"]}

    def shards(self):
        return self.values.get("shards", 3) if self.mode == "cluster" else 1

    def first_shard(self):
        prefix = f"{self.name}-shard0" if self.mode == "cluster" else self.name
        return [f"{prefix}-{ordinal}" for ordinal in range(3)]

    def cli(self, pod, *words):
        return self.kubectl("exec", pod, "--", "valkey-cli", *words).strip()

    def primary(self):
        def leads(pod):
            return "durability_role:leader" in self.cli(pod, "info", "durability")

        return wait("a primary", lambda: next(filter(leads, self.first_shard()[:2]), None))

    def password(self):
        template = "--template={{.data.password | base64decode}}"
        return self.kubectl("get", "secret", self.name, template)

    def wait_ready(self):
        expected = [True] * 3 * self.shards()
        wait("ready pods", lambda: list(map(is_ready, self.pods().values())) == expected)

    def wait_healthy(self):
        """Waits until the nodes are healthy, and in a cluster each shard has its share of slots."""

        def is_balanced():
            lines = [it.split() for it in self.cli(pod, "cluster", "nodes").splitlines()]
            owned = [[it.split("-") for it in line[8:]] for line in lines if line[8:]]
            counts = [sum(int(it[-1]) - int(it[0]) + 1 for it in ranges) for ranges in owned]
            return len(counts) == self.shards() and max(counts) - min(counts) <= self.shards()

        self.wait_ready()
        pod = self.first_shard()[0]
        if self.mode == "cluster":
            wait("balanced slots", is_balanced)
        wait("health", lambda: self.kubectl("exec", pod, "--", "holdfast", "status"))

    def delete(self, *pods, volumes=False):
        if volumes:
            self.kubectl("delete", "pvc", "--wait=false", *(f"data-{it}" for it in pods))
        self.kubectl("delete", "pod", *pods)
        self.wait_ready()

    def start_writer(self):
        program = ["python3", "-c", (HERE / "writer.py").read_text()]
        argv = [*self.namespace.kubectl_argv, "exec", "--stdin", "writer", "--", *program]
        argv += [self.name, self.password(), self.mode]
        pipe = subprocess.PIPE
        # Over WebSocket, kubectl 1.34 drops the stream about 60 s after a write to stdin.
        env = {**os.environ, "KUBECTL_REMOTE_COMMAND_WEBSOCKETS": "false"}
        self.writer = subprocess.Popen(argv, stdin=pipe, stdout=pipe, text=True, env=env)
        check(self.writer.stdout.readline() == "ready\n", "the writer did not start")

    def stop_writer(self):
        output, _ = self.writer.communicate()
        check(self.writer.returncode == 0, "the writer failed")
        return json.loads(output)
