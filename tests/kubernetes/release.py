"""A release of the chart in its own namespace, on the cluster in KUBECONFIG, and a writer that checks its writes."""

import json
import os
import secrets
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import yaml

CHART = Path(__file__).parents[2] / "ops" / "helm" / "kvorum"
HELM = os.environ.get("KVORUM_HELM") or "helm"
IMAGE = os.environ.get("KVORUM_TEST_IMAGE", "")
TIMEOUT_S = 300
MEMBERS = "app.kubernetes.io/component=member"


class CommandFailed(AssertionError):
    pass


def run(*command, stdin=None):
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=3 * TIMEOUT_S, check=False)
    if done.returncode:
        raise CommandFailed(f"{' '.join(command)} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def eventually(check):
    """Repeats `check` until it raises no AssertionError, and returns its result."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return check()
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        time.sleep(2)


class Release:
    """It is named `db`. `values` are kept for later installs and upgrades, as in a values file."""

    def __init__(self, namespace):
        self.namespace = namespace
        small = {"requests": {"cpu": "50m", "memory": "128Mi"}}
        self.values = {"image": IMAGE, "resources": small}
        self._forgiven = set()

    def kubectl(self, *arguments, stdin=None):
        return run("kubectl", f"--namespace={self.namespace}", *arguments, stdin=stdin)

    def helm(self, *arguments, stdin=None):
        return run(HELM, f"--namespace={self.namespace}", *arguments, stdin=stdin)

    def install(self, *flags):
        self.helm("install", "db", str(CHART), "--values=-", *flags, stdin=json.dumps(self.values))

    def upgrade(self, *flags, **values):
        self.helm("upgrade", "db", str(CHART), "--values=-", *flags, stdin=json.dumps(self.values | values))
        self.values |= values

    def render(self):
        text = self.helm("template", "db", str(CHART), "--values=-", stdin=json.dumps(self.values))
        return list(filter(None, yaml.safe_load_all(text)))

    def apply(self, **values):
        """As `helm template | kubectl apply`, and waits for the result."""
        self.values |= values
        self._apply(self.render())

    def sync(self, **values):
        """As Argo CD, which runs the hooks of both an install and an upgrade every time, and prunes."""
        self.values |= values
        steps = {}
        for item in self.render():
            notes = item["metadata"].get("annotations", {})
            phase = {"pre": -1, "": 0, "post": 1}[notes.get("helm.sh/hook", "").partition("-")[0]]
            steps.setdefault((phase, int(notes.get("helm.sh/hook-weight", 0))), []).append(item)
        for (phase, _), items in sorted(steps.items()):
            if phase:
                self.kubectl("delete", "--ignore-not-found", "--filename=-", stdin=yaml.safe_dump_all(items))
                self._apply(items)
            else:
                for item in items:
                    item["metadata"].setdefault("labels", {})["tracked"] = "db"
                self._apply(items, "--prune", "--selector=tracked=db")

    def _apply(self, items, *flags):
        self.kubectl("apply", *flags, "--filename=-", stdin=yaml.safe_dump_all(items))
        jobs = [item for item in items if item["kind"] == "Job"]
        for job in sorted(jobs, key=lambda job: job["metadata"]["name"]):  # a restore's error precedes that of `settle`
            eventually(lambda job=job: self.assert_done(job))
        if any(item["kind"] == "StatefulSet" for item in items):
            self.kubectl("rollout", "status", "statefulset/db", f"--timeout={TIMEOUT_S}s")

    def assert_done(self, job):
        """Raises RuntimeError, which `eventually` does not retry, if the Job has failed."""
        name = f"job/{job['metadata']['name']}"
        status = self.get(name)["status"]
        if status.get("failed"):
            raise RuntimeError(self.kubectl("logs", name))
        assert status.get("succeeded"), name

    def uninstall(self):
        self.helm("uninstall", "db")

    def get(self, *arguments):
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def create(self, kind, name, **fields):
        item = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
        self.kubectl("create", "--filename=-", stdin=json.dumps(item))

    def pods(self):
        return {pod["metadata"]["name"]: pod for pod in self.get("pods", f"--selector={MEMBERS}")["items"]}

    def ctl(self, *arguments, pod="writer"):
        return self.kubectl("exec", pod, "--", "kvorumctl", *arguments)

    def member_ids(self):
        """By name. Every member must be a voter."""
        members = json.loads(self.ctl("member", "list", "--write-out=json"))["members"]
        assert not any(member.get("isLearner") for member in members), members
        return {member.get("name"): member["ID"] for member in members}

    def leader(self):
        status = json.loads(self.ctl("endpoint", "status", "--write-out=json"))[0]["Status"]
        return next(name for name, member_id in self.member_ids().items() if member_id == status["leader"])

    def wipe(self, *pods):
        self.kubectl("delete", "--wait=false", *(f"pvc/data-{pod}" for pod in pods))
        self.kubectl("delete", "pod", *pods)

    def start_writer(self):
        variables = {"ENDPOINTS": "https://db:2379", "CACERT": "/admin/ca.crt"}
        variables |= {"CERT": "/admin/tls.crt", "KEY": "/admin/tls.key"}
        container = {
            "name": "writer",
            "image": IMAGE,
            "command": ["python", "-c", Path(__file__).with_name("writer.py").read_text()],
            "env": [{"name": f"KVORUMCTL_{name}", "value": value} for name, value in variables.items()],
            "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
            "volumeMounts": [{"name": role, "mountPath": f"/{role}"} for role in ("admin", "client")],
        }
        spec = {
            "restartPolicy": "Never",  # its log is the record of acknowledged writes
            "terminationGracePeriodSeconds": 1,
            "securityContext": {"runAsNonRoot": True, "runAsUser": 10001, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [container],
            "volumes": [{"name": role, "secret": {"secretName": f"db-{role}"}} for role in ("admin", "client")],
        }
        self.create("Pod", "writer", spec=spec)
        self.wait_for_write()

    def acknowledged(self):
        return {line for line in self.kubectl("logs", "writer").splitlines() if line.startswith("written/")}

    def wait_for_write(self):
        before = eventually(self.acknowledged)

        def check():
            assert self.acknowledged() - before, self.kubectl("logs", "writer", "--tail=3")

        eventually(check)

    def forgive_writes_since(self, acknowledged):
        """A restore loses the writes that its source lacks. Call this while no cluster serves."""
        self._forgiven |= self.acknowledged() - acknowledged

    def assert_healthy(self, replaced=()):
        """Waits until exactly the pods are the voters, with no ID in `replaced`. Then checks that writes succeed,
        and that every member has every acknowledged write. Returns the members' IDs."""
        names = {f"db-{number}" for number in range(self.values.get("replicas", 3))}

        def check():
            status = self.get("statefulset", "db")["status"]
            assert status["replicas"] == status.get("readyReplicas") == status.get("updatedReplicas") == len(names)
            ids = self.member_ids()
            assert set(ids) == names and set(ids.values()).isdisjoint(replaced)
            return ids

        ids = eventually(check)
        self.wait_for_write()
        required = self.acknowledged() - self._forgiven
        for name in names:
            lines = eventually(lambda name=name: self.ctl("get", "written/", "--prefix", pod=name)).split()
            assert lines[::2] == lines[1::2]
            assert not required - set(lines), f"{name} lacks acknowledged writes"
        return ids

    def assert_waiting(self, pod, reason):
        def check():
            assert reason in self.kubectl("logs", pod, "--tail=5")

        eventually(check)
        assert not self.pods()[pod]["status"]["containerStatuses"][0]["ready"]


@contextmanager
def namespace(has_failed=lambda: False):
    """Yields a release that is not installed yet. After a failure the namespace stays, for inspection."""
    release = Release(f"kvorum-test-{secrets.token_hex(3)}")
    run("kubectl", "create", "namespace", release.namespace)
    run("kubectl", "label", "namespace", release.namespace, "pod-security.kubernetes.io/enforce=restricted")
    yield release
    if not has_failed():
        run("kubectl", "delete", "namespace", release.namespace)
