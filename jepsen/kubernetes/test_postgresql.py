"""A PostgreSQL StatefulSet under pgbench loses no committed row."""

from datetime import datetime
from pathlib import Path

import release
from cluster import NODES, Daemon, eventually, on, scratch_directory, script
from drains import cordon, drain, uncordon_all
from previous import PREVIOUS_IMAGE, PREVIOUS_LEVEL, install_previous_chart
from workspace import TestCase, fault, pod_spec

SERVER = """
if [ ! -e /data/db ]; then
  rm -rf /data/new
  initdb --pgdata /data/new --auth trust --no-locale --data-checksums
  echo 'host all all all trust' >>/data/new/pg_hba.conf
  mv /data/new /data/db
  sync
fi
exec postgres -D /data/db -h '*' -k /tmp
"""
# TPC-B, and a row that identifies the transaction as pgbench's log does.
TRANSACTION = r"""
\set n :n + 1
\set account random(1, 100000)
\set delta random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :account;
UPDATE pgbench_branches SET bbalance = bbalance + :delta;
INSERT INTO ledger VALUES (:run, :client_id, :n, :delta);
END;
"""
SUMS = """
SELECT sum(abalance) FROM pgbench_accounts UNION ALL SELECT sum(bbalance) FROM pgbench_branches
UNION ALL SELECT sum(delta) FROM ledger
"""


def program(name):
    return max(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"), key=lambda path: float(path.parts[-3]))


class Database:
    def __init__(self, pod):
        # The timeouts end the connections to a node that is lost.
        timeouts = "tcp_user_timeout=20000 keepalives_idle=5 keepalives_interval=2"
        self.address = f"host={pod['status']['podIP']} user=postgres sslmode=disable {timeouts}"

    def query(self, sql):
        return on("control", program("psql"), "-XAt", "--command", sql, self.address).split()


class Load:
    def __init__(self, database, run):
        self.database, self.run, self.directory = database, run, scratch_directory()
        (self.directory / "sql").write_text(TRANSACTION)
        options = ("--no-vacuum", "--client=4", "--rate=50", "--time=3600", "--define=n=0", f"--define=run={run}")
        files = (f"--file={self.directory}/sql", "--log", f"--log-prefix={self.directory}/commits")
        self.pgbench = Daemon(program("pgbench"), *options, *files, database.address)

    def await_progress(self):
        def rows():
            assert self.pgbench.is_running(), self.pgbench.log.read_text()
            return int(self.database.query(f"SELECT count(*) FROM ledger WHERE run = {self.run}")[0])

        before = rows()
        eventually("more commits", lambda: rows() > before + 100, interval=1)

    def commits(self):
        """Waits until pgbench has lost its connections, and returns the transactions that it saw commit."""
        self.pgbench.wait()
        (log,) = self.directory.glob("commits.*")
        lines = (line.split() for line in log.read_text().splitlines())
        return {f"{self.run}|{client}|{number}" for client, number, latency, *_ in lines if latency.isdigit()}


def start_database(space):
    space.claim("data", "1Gi", space.storage_class(onNodeLoss="evict"))
    probe = {"exec": {"command": ["pg_isready", "--host=localhost"]}, "periodSeconds": 1, "timeoutSeconds": 30}
    probe["failureThreshold"] = 1000
    spec = pod_spec("data", SERVER, image="localhost/postgresql:test", startupProbe=probe)
    spec["securityContext"] = {"runAsUser": 999, "fsGroup": 999, "fsGroupChangePolicy": "OnRootMismatch"}
    # SIGTERM alone would make PostgreSQL wait for its clients.
    spec["containers"][0]["lifecycle"] = {"preStop": {"exec": {"command": ["sh", "-c", "kill -INT 1"]}}}
    pod = space.stateful_set("db", spec)
    database = Database(pod)
    on("control", program("pgbench"), "--initialize", "--quiet", database.address)
    database.query("CREATE TABLE ledger (run int, client int, n int, delta int)")
    return pod


def drain_all_nodes(space):
    """Drains and power-cycles each node under pgbench, and returns the number of commits.

    Only the guards pace the drains. Fails after a lost commit, or an error other than the database's own eviction.
    """
    pod, commits = start_database(space), set()
    loads = [Load(Database(pod), run=0)]
    try:
        loads[-1].await_progress()
        for node in NODES:
            drain(node)
            script("kill", node)
            try:
                if pod["spec"]["nodeName"] == node:
                    pod = space.ready("db-0", other_than=node)
                    loads.append(Load(Database(pod), run=len(loads)))
                loads[-1].await_progress()
                assert "error" not in (log := loads[-1].pgbench.log.read_text()), log
                assert "Input/output error" not in (log := space.log("db-0")), log
            finally:
                script("boot", node)
                cordon(node, cordoned=False)
        database = Database(pod)
        database.query("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'pgbench'")
        for load in loads:
            commits |= load.commits()
            assert "Input/output error" not in (log := load.pgbench.log.read_text()), log
        lost = commits - set(database.query("SELECT run, client, n FROM ledger"))
        assert not lost, f"{len(lost)} commits were lost"
        assert len(set(database.query(SUMS))) == 1, "the balances differ"
        return len(commits)
    finally:
        for load in loads:
            load.pgbench.stop()
        uncordon_all()
        release.await_recovery()


class PostgreSql(TestCase):
    def start_load(self, database, run):
        load = Load(database, run)
        self.addCleanup(load.pgbench.stop)
        load.await_progress()
        return load

    def check(self, database, commits):
        self.assertGreater(len(commits), 90)
        self.assertEqual(commits - set(database.query("SELECT run, client, n FROM ledger")), set())
        self.assertEqual(len(set(database.query(SUMS))), 1)

    def upgrade(self):
        """Upgrades from the previous chart, which replaces every pod."""
        rolled = ("meta", "chunkserver", "controller", "node", "keeper")
        moved = release.refusal(
            "--set=cluster.dataDir=/var/lib/moved,volumePrefix=prod/,cluster.chunkserver.devices[0].name=other"
        )
        self.assertRegex(moved, "(?s)dataDir changes from /var/lib/tidewater to.*from csi/ to.*loses d0 in dataDir")
        release.install("--reuse-values")

        def images():
            return {pod["spec"]["containers"][0]["image"] for each in rolled for pod in release.pods(each)}

        def times(component):
            return [datetime.fromisoformat(pod["metadata"]["creationTimestamp"]) for pod in release.pods(component)]

        eventually("the old pods to exit", lambda: PREVIOUS_IMAGE not in images())
        (backup,) = (file for node in NODES for file in release.data_directory(node).glob("backups/upgrade-*"))
        self.assertLessEqual(int(backup.stat().st_mtime), min(times("meta")).timestamp())
        self.assertLess(max(times("meta")), min(times("chunkserver")))
        self.assertEqual(len(release.tidewater("node", "list")["items"]), len(NODES))
        # Current binaries in the previous image would have created the cluster at the current level.
        status = ("cluster", "upgrade", "status")
        self.assertEqual(release.tidewater(*status)["level"], PREVIOUS_LEVEL)
        eventually("every server to report the new version", lambda: release.tidewater(*status)["state"] == "ready")
        self.assertGreater(release.tidewater("cluster", "upgrade", "finalize", "--yes")["level"], PREVIOUS_LEVEL)

    def test_commits_survive_an_upgrade_and_a_node_loss(self):
        install_previous_chart()
        pod = start_database(self.space)
        database = Database(pod)

        # One pgbench runs through the upgrade, and would exit after any error.
        load = self.start_load(database, run=1)
        self.upgrade()
        load.await_progress()
        self.assertNotIn("error", load.pgbench.log.read_text())
        release.await_recovery()

        node = pod["spec"]["nodeName"]
        with fault("kill", "boot", node):
            database = Database(self.space.ready("db-0", other_than=node))
            commits = load.commits()
            self.check(database, commits)
            load = self.start_load(database, run=2)
        load.await_progress()
        database.query("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'pgbench'")
        self.check(database, commits | load.commits())
