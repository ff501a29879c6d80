"""The chart's credentials, and its life cycle."""

import base64
import json
import shutil

import release
from cluster import API, CommandError, eventually, helm, kubectl, scratch_directory
from previous import released_chart
from release import SYSTEM, tidewater
from workspace import TestCase, Writer

CERTIFICATES = ("tidewater-server-tls", "tidewater-controller-tls", "tidewater-node-tls")


def secrets(*names):
    return [SYSTEM.get("secrets", name)["data"] for name in names]


def findings():
    try:
        report = tidewater("health")
    except CommandError as error:
        report = json.loads(error.result.stdout)
    return {finding["code"] for finding in report["items"]}


def is_allowed(account, *request):
    try:
        kubectl("auth", "can-i", *request, f"--as=system:serviceaccount:tidewater:{account}")
    except CommandError as error:
        if not error.result.stdout.startswith("no"):
            raise
        return False
    return True


class Credentials(TestCase):
    def test_node_cannot_administer_the_cluster(self):
        self.space.claim("data")
        volume = self.space.volume_of("data")
        self.assertEqual(tidewater("volume", "show", volume, component="node")["name"], volume)
        tidewater("volume", "create", self.space.namespace, "--size=1MiB")
        self.addCleanup(tidewater, "volume", "delete", self.space.namespace, "--yes")
        for command in (
            "volume create csi/other --size=1MiB",
            f"volume delete {volume} --yes",
            f"volume show {self.space.namespace}",
            "node cordon s1",
            "cluster transfer-leader 1",
        ):
            with self.subTest(command), self.assertRaisesRegex(CommandError, "program"):
                tidewater(*command.split(), component="node")

    def test_service_accounts_have_only_their_rights(self):
        self.assertTrue(is_allowed("tidewater-node", "get", "pods"))
        self.assertTrue(is_allowed("tidewater-certificates", "get", "secrets/tidewater-ca", "-n", "tidewater"))
        for account, request in (
            ("tidewater-node", "get secrets/tidewater-controller-tls -n tidewater"),
            ("tidewater-node", "delete pods"),
            ("tidewater-node", "patch nodes"),
            ("tidewater-node", "delete persistentvolumes"),
            ("tidewater-controller", "get secrets/tidewater-ca -n tidewater"),
            ("tidewater-controller", "create pods -n default"),
            ("tidewater-certificates", "list secrets -n tidewater"),
            ("tidewater-certificates", "create secrets/other -n tidewater"),
        ):
            with self.subTest(account=account, request=request):
                self.assertFalse(is_allowed(account, *request.split()))

    def test_controller_can_create_and_change_only_guards(self):
        def as_controller(*command, **options):
            account = "--as=system:serviceaccount:tidewater:tidewater-controller"
            return kubectl("-n", "tidewater", account, *command, "--dry-run=server", **options)

        def create(**fields):
            pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "trial"}, "spec": guard | fields}
            return as_controller("create", "--filename=-", stdin=json.dumps(pod))

        guard = SYSTEM.get("podtemplates", "tidewater-guard")["template"]["spec"]
        (container,) = guard["containers"]
        self.assertIn("created", create())
        for fields in (
            {"serviceAccountName": "tidewater-certificates"},
            {"hostPID": True},
            {"volumes": [{"name": "scripts", "hostPath": {"path": "/var/lib/tidewater"}}]},
            {"volumes": [{"name": "scripts", "projected": {"sources": [{"secret": {"name": "any"}}]}}]},
            {"containers": [container | {"envFrom": [{"secretRef": {"name": "any"}}]}]},
            {"initContainers": [{"name": "init", "image": "any", "securityContext": {"privileged": True}}]},
        ):
            with self.subTest(fields), self.assertRaisesRegex(CommandError, "a drain guard must"):
                create(**fields)
        with self.assertRaisesRegex(CommandError, "a drain guard must"):
            as_controller("label", "pods", "--selector=app.kubernetes.io/component=node", "changed=yes")

    def test_due_certificates_are_renewed_without_a_restart(self):
        writer = Writer(self.space)
        authority, old = secrets("tidewater-ca"), secrets(*CERTIFICATES)
        for name in CERTIFICATES:
            due = {"csi.tidewater.dev/renew-after": "2020-01-01T00:00:00Z"}
            SYSTEM.patch("secrets", name, metadata={"annotations": due})
        job = self.space.namespace
        kubectl("-n", "tidewater", "create", "job", job, "--from=cronjob/tidewater-certificates")
        self.addCleanup(SYSTEM.delete, "jobs", job)
        eventually("the job to succeed", lambda: SYSTEM.get("jobs", job)["status"].get("succeeded"))
        new = secrets(*CERTIFICATES)
        self.assertEqual(secrets("tidewater-ca"), authority)
        self.assertFalse([files for files in new if files in old])

        for component, files in zip(("chunkserver", "controller", "node"), new, strict=True):
            (file,) = (name for name in files if name.endswith("-key.pem"))
            key = base64.b64decode(files[file]).decode().strip()
            for pod in release.pods(component):
                name, read = pod["metadata"]["name"], f"cat $TIDEWATER_TLS_DIR/{file}"
                SYSTEM.refresh(name)
                eventually(f"{name} to get its key", lambda n=name, r=read, k=key: SYSTEM.shell(n, r) == k, interval=1)
        writer.verify()
        self.assertNotIn("CERT_RELOAD_FAILED", findings())


class LifeCycle(TestCase):
    def test_bad_values_are_refused(self):
        for value, message in (
            ("cluster.datadir=/data", "datadir"),
            ("cluster.chunkserver.shards=none", "shards"),
            ("cluster.meta.nodes[0].name=node9", "node9"),
            ("existingCluster.endpoints={10.0.0.1:7400}", "existingCluster.(node|controller)Secret"),
        ):
            with self.subTest(value), self.assertRaisesRegex(CommandError, f"(?s)exited.*{message}"):
                helm("upgrade", "tidewater", release.CHART, "-n", "tidewater", "--dry-run=server", "--set", value)

    def test_values_of_the_first_chart_get_the_new_defaults(self):
        # `helm upgrade --reuse-values` carries the values of chart 0.1.0 through every later release.
        reused = shutil.copytree(release.CHART, scratch_directory() / "tidewater")
        shutil.copy(released_chart("ace16241") / "values.yaml", reused)
        nodes = "--set=cluster.meta.nodes[0].name=node1,cluster.meta.nodes[0].address=10.213.0.11"
        full = helm("template", reused, nodes)
        self.assertEqual(full, helm("template", release.CHART, nodes))
        reduced = helm("template", reused, nodes, "--set=drainGuard.enabled=false,cluster.backup.schedule=")
        for text in ("--drain-guard", "tidewater-backup-1"):
            self.assertIn(text, full)
            self.assertNotIn(text, reduced)

    def test_cordoned_node_still_gets_a_meta_node(self):
        API.patch("nodes", "node1", spec={"unschedulable": True})
        self.addCleanup(release.await_recovery)
        self.addCleanup(API.patch, "nodes", "node1", spec={"unschedulable": False})
        eventually("the taint", lambda: API.get("nodes", "node1")["spec"].get("taints"))
        # Another namespace has no record of an earlier choice.
        options = ("--dry-run=server", "--take-ownership", f"--namespace={self.space.namespace}")
        self.assertIn("meta nodes run on node2, node3, node1.", helm("install", "other", release.CHART, *options))

    def test_subchart_renders_reproducibly_with_pod_settings(self):
        parent = scratch_directory()
        shutil.copytree(release.CHART, parent / "charts/tidewater")
        dependency = {"name": "tidewater", "version": "*", "alias": "storage", "condition": "storage.enabled"}
        chart = {"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": [dependency]}
        (parent / "Chart.yaml").write_text(json.dumps(chart))
        annotated = {"podAnnotations": {"note": 'a: "b"'}}
        values = {key: {**annotated, "priorityClassName": "storage"} for key in ("cluster", "controller", "node")}
        values["cluster"]["meta"] = {"nodes": [{"name": "node1", "address": "10.213.0.11"}]}
        (parent / "values.yaml").write_text(json.dumps({"global": {"a": 1}, "storage": {**values, "jobs": annotated}}))

        self.assertEqual(helm("template", parent, "--set=storage.enabled=false").strip(), "")
        rendered = helm("template", parent)
        self.assertEqual(helm("template", parent), rendered)
        listed = kubectl("apply", "--dry-run=client", "--filename=-", "--output=json", stdin=rendered)
        workloads = [each for each in json.loads(listed)["items"] if "template" in each.get("spec", {})]
        self.assertEqual({each["kind"] for each in workloads}, {"DaemonSet", "Deployment", "Job"})
        for workload in workloads:
            with self.subTest(workload["metadata"]["name"]):
                pod = workload["spec"]["template"]
                self.assertEqual(pod["metadata"]["annotations"]["note"], 'a: "b"')
                if workload["kind"] != "Job":
                    self.assertEqual(pod["spec"]["priorityClassName"], "storage")
