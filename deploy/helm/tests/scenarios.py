#!/usr/bin/env python3
"""Tests the chart on a Kubernetes cluster, in a new namespace that is deleted afterwards.

Clients write during each scenario. It fails if an acknowledged key is lost, or if the release does
not become healthy again. Pauses and client errors are only reported. Needs kubectl and helm.
"""

import argparse
import re
import secrets
import shlex
import signal
import sys
import time

from release import (
    CHART,
    Failure,
    Namespace,
    Release,
    check,
    image_values,
    is_ready,
    run,
    wait,
)


def failover(release):
    """Delete the primary's pod, then run `helm test`."""
    release.delete(release.primary())
    release.helm("test", release.name, "--logs")


def upgrade(release):
    """Change a setting, and the image if --next-image is given. Roll that back, and repeat it."""

    def expect(image, setting):
        release.wait_healthy()
        check(release.password() == before, "the password has changed")
        for name, pod in release.pods().items():
            value = release.cli(name, "config", "get", "slowlog-max-len").split()[-1]
            found = pod["spec"]["containers"][0]["image"], value
            check(found == (image, setting), f"{name} has {found}")

    before, revision, options = release.password(), release.revision(), release.options
    image = options.next_image or options.image
    release.chart = CHART
    release.upgrade({"config.slowlog-max-len": 2000000, **image_values(image)})
    expect(image, "2000000")
    release.helm("rollback", release.name, revision, "--wait", "--timeout=10m")
    expect(options.image, "128")
    release.upgrade({})
    expect(image, "2000000")


def volumes(release):
    """Replace the volumes of primaries, replicas and witnesses in turn, awaiting only readiness."""
    # In the first shard, the replica goes first, so that the other data node is still the primary.
    primary = int(release.primary()[-1])
    for ordinal in (1 - primary, primary, 2):
        release.delete(*(it for it in release.pods() if it.endswith(f"-{ordinal}")), volumes=True)


def scale(release):
    """Go from three shards to five and back."""
    release.upgrade({"shards": 5})
    release.wait_healthy()
    release.upgrade({"shards": 3})


def rollback(release):
    """Add a shard, fail to remove it, and remove it with `helm rollback`."""
    revision = release.revision()
    release.upgrade({"shards": 4})
    release.wait_healthy()
    # Shards with too few voters are given no slots.
    pod = release.first_shard()[0]
    release.cli(pod, "config", "set", "durability-min-voters", "5")
    try:
        release.upgrade({"shards": 3}, "--atomic")
    except Failure as failure:
        check("pre-upgrade hooks failed" in str(failure), failure)
    check(sum(map(is_ready, release.pods().values())) == 12, "an undrained shard was deleted")
    release.cli(pod, "config", "set", "durability-min-voters", "3")
    release.helm("rollback", release.name, revision, "--wait")
    release.values["shards"] = 3


def password(release):
    """Add a password, move the clients to it, and make it the only one."""
    old, new = release.password(), secrets.token_hex(16)
    reply = release.cli(release.primary(), "acl", "setuser", "default", f">{new}")
    check(reply == "OK", reply)
    print(new, file=release.writer.stdin, flush=True)
    release.upgrade({"auth.password": new})
    for pod in release.pods():
        check("WRONGPASS" in release.cli(pod, "auth", old), f"{pod} accepts the old password")


def delete_all(release):
    """Delete all pods at once."""
    release.kubectl("delete", "pods", release.selector)


def reused_ips(release):
    """Install a release with the same password, whose host names first lead to this one's pods."""
    namespace = release.namespace
    other = Release(namespace, f"new-{release.name}", release.mode, release.options)
    other.values["auth.password"] = release.password()
    if release.mode == "cluster":
        # If it mistook this cluster for its own, it would drain two shards.
        other.values["shards"] = 1
    manifest = other.helm("template", "--no-hooks", *other.helm_args({}))
    # Kubernetes cannot be told to reuse addresses, so the outdated DNS records are made here.
    stale, count = re.subn(r"(Addresses: true\n)  selector:\n(    .*\n)+", r"\1", manifest)
    check(count == 1, "the headless Service was not found")
    ips = {f"new-{name}": pod["status"]["podIP"] for name, pod in release.pods().items()}
    namespace.create(
        "discovery.k8s.io/v1",
        "EndpointSlice",
        {"name": other.name, "labels": {"kubernetes.io/service-name": f"{other.name}-headless"}},
        addressType="IPv6" if ":" in min(ips.values()) else "IPv4",
        ports=[{"name": "tcp-client", "port": 6379}],
        endpoints=[{"hostname": name, "addresses": [ip]} for name, ip in ips.items()],
    )
    other.kubectl("apply", "--filename=-", stdin=stale)
    wait("the new pods", lambda: all(other.cli(it, "info") for it in other.first_shard()))
    time.sleep(10)
    check(not any(map(is_ready, other.pods().values())), "a pod has joined the wrong release")
    if release.mode == "cluster":
        log = other.kubectl("logs", f"deployment/{other.name}-apply")
        check("Plan:" not in log, f"the wrong cluster was changed:\n{log}")
    other.kubectl("delete", "service", f"{other.name}-headless")
    other.kubectl("apply", "--filename=-", stdin=manifest)
    other.kubectl("delete", "endpointslice", other.name)
    other.wait_healthy()
    check(other.cli(other.primary(), "dbsize") == "0", "the new release has keys")
    other.uninstall()


def backup(release):
    """Archive to a volume through a failover, and undo a deletion with the restore Job."""
    claim = f"{release.name}-archive"
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    release.namespace.create("v1", "PersistentVolumeClaim", {"name": claim}, spec=spec)
    values = {"enabled": True, "destination": "/archive/test", "existingClaim": claim}
    release.upgrade({f"backup.{name}": value for name, value in values.items()})

    def holdfast(*args):
        return release.kubectl("exec", f"deployment/{release.name}-backup", "--", "holdfast", *args)

    wait("the first backup", lambda: holdfast("backup", "verify", "/archive/test"))
    release.delete(release.primary())
    release.helm("test", release.name, "--logs")
    pod = release.primary()
    check(release.cli(pod, "-c", "set", "precious", "kept") == "OK", "the key was not written")
    check(release.cli(pod, "-c", "getdel", "precious") == "kept", "the key was not deleted")
    found = wait("the deletion", lambda: holdfast("log", "find", "DEL", "/archive/test"))
    check("--before" in found, f"no restore was suggested:\n{found}")
    values = {
        "restore.enabled": True,
        "restore.before": re.findall(r"--before (\S+)", found),
        "restore.extraArgs": ["--match=precious"],
    }
    job = release.run_job("restore", values)
    check(release.cli(pod, "-c", "get", "precious") == "kept", "the key was not restored")
    release.upgrade({"backup.enabled": False})
    archiver = f"{release.selector},app.kubernetes.io/component=backup"
    wait("the archiver to stop", lambda: not release.namespace.get("pods", archiver)["items"])
    release.kubectl("exec", pod, "--", "holdfast", "backup", "unregister", "--from=127.0.0.1:6379")
    release.kubectl("delete", job, f"pvc/{claim}")


def standby(release):
    """Create a standby with the chart's Job, replace its primary's pod, and switch over and back."""
    other = Release(release.namespace, f"far-{release.name}", release.mode, release.options)
    other.upgrade({"auth.password": release.password()})
    other.wait_healthy()
    job = other.run_job("standby", {"standby.source": f"{release.name}:6379"})
    other.delete(other.primary())

    def holdfast(*args):
        release.kubectl("exec", release.first_shard()[0], "--", "holdfast", "standby", *args)

    for source, mirror in ((other, release), (release, other)):
        mirror.wait_healthy()
        source.wait_healthy()
        holdfast("switchover", "--yes", f"--to={source.name}:6379")
        for site, expected in ((source, "OK"), (mirror, "READONLY")):
            reply = site.cli(site.primary(), "-c", "set", "site", site.name)
            check(reply.startswith(expected), f"{site.name} replied {reply}")
    holdfast("remove", "--yes", f"--node={release.name}:6379")
    release.kubectl("delete", job)
    other.uninstall()


def drain(release):
    """On request: cordon each node in turn, and evict this test's pods from it."""
    selector = f"--pod-selector=holdfast-test={release.namespace.name}"
    for node in sorted({it["spec"]["nodeName"] for it in release.pods().values()}):
        was_cordoned = release.namespace.get("node", node)["spec"].get("unschedulable")
        try:
            release.kubectl("drain", node, selector, "--timeout=5m")
        finally:
            if not was_cordoned:
                release.kubectl("uncordon", node)
        release.wait_ready()


def power_cut(release):
    """On request: cut the power of a primary's node, until Kubernetes notices."""
    spared = release.namespace.get("pod", "writer")["spec"]["nodeName"]
    if release.pods()[release.primary()]["spec"]["nodeName"] == spared:
        release.delete(release.primary())
    pod = release.primary()
    node = release.pods()[pod]["spec"]["nodeName"]
    check(node != spared, "the primary and the writer run on the same node")
    try:
        run("sh", "-c", release.options.power_off.replace("{node}", shlex.quote(node)))
        wait("the pod to be unready", lambda: not is_ready(release.namespace.get("pod", pod)))
    finally:
        run("sh", "-c", release.options.power_on.replace("{node}", shlex.quote(node)))


DEFAULT = [failover, upgrade, volumes, scale, rollback, password, delete_all, reused_ips]
DEFAULT += [backup, standby]
SCENARIOS = {it.__name__.replace("_", "-"): it for it in [*DEFAULT, drain, power_cut]}


def parse_options():
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="scenarios:\n" + "\n".join(f"  {k:11}{v.__doc__}" for k, v in SCENARIOS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("scenarios", nargs="*", help="names, or 'all' to include those that disrupt nodes")
    add("--context", required=True, help="the kubectl context")
    add("--image", required=True, help="the Holdfast image, as REPOSITORY:TAG")
    add("--next-image", help="the image to upgrade to")
    add("--chart", default=CHART, help="the chart to upgrade from")
    add("--writer-image", default="python:3-slim", help="an image with python3")
    add("--mode", choices=["server", "cluster"], help="default: both")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a chart value")
    add("--power-off", metavar="COMMAND", help="a shell command that cuts the power of {node}")
    add("--power-on", metavar="COMMAND", help="a shell command that starts {node}")
    add("--keep", action="store_true", help="keep the namespace and its releases")
    options = parser.parse_args()
    if options.scenarios == ["all"]:
        options.scenarios = list(SCENARIOS)
    options.scenarios = options.scenarios or [k for k, v in SCENARIOS.items() if v in DEFAULT]
    if unknown := set(options.scenarios) - set(SCENARIOS):
        parser.error(f"unknown scenario: {', '.join(unknown)}")
    if "power-cut" in options.scenarios and not (options.power_off and options.power_on):
        parser.error("power-cut needs --power-off and --power-on")
    if not all(re.search(r":[^/]+$", it) for it in (options.image, options.next_image) if it):
        parser.error("an image needs a tag")
    return options


def create_writer_pod(namespace, image):
    container = {
        "name": "writer",
        "image": image,
        "command": ["sleep", "infinity"],
        "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
        "resources": {"requests": {"cpu": "100m"}},
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": 1000,
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        },
    }
    spec = {
        "containers": [container],
        "volumes": [{"name": "scratch", "emptyDir": {}}],
        "terminationGracePeriodSeconds": 1,
    }
    wait("the service account", lambda: namespace.get("serviceaccount", "default"))
    namespace.create("v1", "Pod", {"name": "writer"}, spec=spec)


def run_scenarios(release, names):
    release.upgrade({})
    release.wait_healthy()
    release.kubectl("wait", "pod/writer", "--for=condition=Ready", "--timeout=5m")
    for name in names:
        began = time.monotonic()
        release.start_writer()
        try:
            SCENARIOS[name](release)
            release.wait_healthy()
            result = release.stop_writer()
        except Failure as failure:
            raise Failure(f"{release.mode}, {name}: {failure}") from failure
        finally:
            release.writer.kill()
        errors = ", ".join(f"{count} {kind}" for kind, count in result["errors"].items()) or 0
        print(
            f"| {release.mode} | {name} | {result['pause']:.2f} s | {errors} "
            f"| {result['reconnects']} | {result['writes']} | {result['lost']} "
            f"| {time.monotonic() - began:.0f} s |",
            flush=True,
        )
        check(result["lost"] == 0, "acknowledged keys were lost")


def print_diagnostics(namespace):
    logs = "logs --selector=holdfast-test --prefix --tail=15 --ignore-errors"
    for command in ("get pods --output=wide", logs):
        try:
            print(namespace.kubectl(*command.split()), file=sys.stderr)
        except Failure as failure:
            print(failure, file=sys.stderr)


def main():
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    namespace = Namespace(options.context, f"holdfast-test-{secrets.token_hex(3)}")
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    namespace.create("v1", "Namespace", {"name": namespace.name, "labels": labels})
    print(f"Namespace: {namespace.name}", file=sys.stderr)
    print("| mode | scenario | longest pause | client errors | reconnects | writes | lost | time |")
    print("|---" * 8 + "|", flush=True)
    try:
        create_writer_pod(namespace, options.writer_image)
        for mode in [options.mode] if options.mode else ["server", "cluster"]:
            skipped = ("scale", "rollback") if mode == "server" else ()
            if names := [it for it in options.scenarios if it not in skipped]:
                release = Release(namespace, mode, mode, options)
                run_scenarios(release, names)
                if not options.keep:
                    release.uninstall()
    except Failure:
        print_diagnostics(namespace)
        raise
    finally:
        if not options.keep:
            namespace.kubectl("delete", "namespace", namespace.name, "--wait=false")


if __name__ == "__main__":
    try:
        main()
    except (Failure, FileNotFoundError) as error:
        sys.exit(f"FAILED: {error}")
