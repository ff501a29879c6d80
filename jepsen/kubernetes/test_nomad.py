"""Nomad, which speaks CSI without sidecars, as an independent client of the Controller service.

By default Nomad contacts cloud metadata addresses, Consul and an update server. It therefore runs only on the test
cluster's control host, which has no route out, and with those features turned off.
"""

import base64
import json
import re
import unittest

import release
from cluster import CommandError, Daemon, eventually, on, scratch_directory, state
from release import SYSTEM, tidewater

AGENT = """
disable_update_check = true
consul {
  auto_advertise   = false
  server_auto_join = false
  client_auto_join = false
}
bind_addr = "127.0.0.1"
advertise {
  http = "127.0.0.1"
  rpc  = "127.0.0.1"
  serf = "127.0.0.1"
}
server {
  enabled          = true
  bootstrap_expect = 1
}
client {
  enabled           = true
  network_interface = "lo"
  options = {
    "fingerprint.allowlist" = "arch,cgroup,cpu,host,memory,network,nomad,signal,storage"
    "driver.allowlist"      = "raw_exec"
  }
}
plugin "raw_exec" {
  config {
    enabled = true
  }
}
"""
JOB = """
job "tidewater" {
  group "controller" {
    task "controller" {
      driver = "raw_exec"
      config {
        command = "%s"
        args    = ["controller", "%s", "%s", "--volume-prefix=nomad/", "--keep-deleted=0s"]
      }
      csi_plugin {
        id             = "tidewater"
        type           = "controller"
        health_timeout = "5m"
      }
    }
  }
}
"""
CAPABILITY = """
capability {
  access_mode     = "single-node-writer"
  attachment_mode = "file-system"
}
"""
MIB = 1 << 20


def nomad(*args, stdin=""):
    return on("control", "nomad", *args, stdin=stdin)


def create(name, size, extra=""):
    head = f'id = "{name}"\nname = "{name}"\ntype = "csi"\nplugin_id = "tidewater"\ncapacity_min = "{size}"\n'
    nomad("volume", "create", "-", stdin=f"{head}{CAPABILITY}{extra}\n")


def delete(name):
    nomad("volume", "delete", "-type=csi", name)


def snapshots():
    return nomad("volume", "snapshot", "list", "-plugin=tidewater", "-verbose")


class Nomad(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        directory = scratch_directory()
        (directory / "tls").mkdir()
        for name, data in SYSTEM.get("secrets", "tidewater-controller-tls")["data"].items():
            (directory / "tls" / name).write_bytes(base64.b64decode(data))
        (directory / "agent.hcl").write_text(AGENT)
        # The plugin's socket lies in the data directory, whose path must therefore be short.
        data = f"/var/lib/nomad-{directory.name}"
        agent = Daemon("nomad", "agent", f"-config={directory}/agent.hcl", f"-data-dir={data}")
        cls.addClassCleanup(agent.stop)

        def is_up():
            assert agent.is_running(), agent.log.read_text()
            return "ready" in nomad("node", "status")

        def is_plugin_healthy():
            return json.loads(nomad("plugin", "status", "-json", "tidewater"))["ControllersHealthy"]

        eventually("Nomad to start", is_up, interval=1)
        endpoints = SYSTEM.shell(release.ready_pod("controller")["metadata"]["name"], "echo $TIDEWATER_ENDPOINT")
        cls.connection = (f"--endpoint={endpoints}", f"--tls-dir={directory}/tls")
        nomad("job", "run", "-detach", "-", stdin=JOB % (state() / "bin/tidewater-csi", *cls.connection))
        cls.addClassCleanup(nomad, "job", "stop", "tidewater")
        eventually("the plugin to be healthy", is_plugin_healthy, interval=1)

    def volumes(self):
        return {name for name in release.volume_names() if name.startswith("nomad/")}

    def test_create_list_expand_and_delete(self):
        for size in ("64MiB", "64MiB", "128MiB"):
            create("plain", size, 'parameters { replicas = "2" }')
        shown = tidewater("volume", "show", "nomad/plain")
        self.assertEqual((shown["sizeBytes"], shown["replicas"]), (128 * MIB, 2))
        self.assertIn("nomad/plain", nomad("volume", "status", "-type=csi", "-verbose"))
        delete("plain")
        self.assertEqual(self.volumes(), set())

    def test_bad_parameter_is_named(self):
        with self.assertRaisesRegex(CommandError, "(?s)exited.*colour"):
            create("bad", "64MiB", 'parameters { colour = "blue" }')
        self.assertEqual(self.volumes(), set())

    def test_snapshot_and_restore_outlive_their_source(self):
        create("source", "64MiB")
        self.transfer("nomad/source", "write -P 0x5a 1M 64k")
        created = nomad("volume", "snapshot", "create", "-verbose", "source", "monday")
        snapshot = re.search(r"\S+@\S+", created)[0]
        self.transfer("nomad/source", "write -P 0x11 1M 64k")
        create("clone", "64MiB", 'clone_id = "nomad/source"')
        delete("source")

        self.assertIn(snapshot, snapshots())
        create("restored", "128MiB", f'snapshot_id = "{snapshot}"')
        nomad("volume", "snapshot", "delete", "tidewater", snapshot)
        self.assertNotIn(snapshot, snapshots())
        self.transfer("nomad/restored", "read -P 0x5a 1M 64k")
        self.transfer("nomad/clone", "read -P 0x11 1M 64k")
        self.assertEqual(tidewater("volume", "show", "nomad/restored")["sizeBytes"], 128 * MIB)
        delete("restored")
        delete("clone")
        eventually("the hidden source to be deleted", lambda: not self.volumes(), interval=1)

    def transfer(self, volume, command):
        """Runs a qemu-io command through a gateway. qemu-io fails if a read does not find the pattern."""
        socket = scratch_directory() / "nbd"
        options = (f"--export={volume}", f"--unix={socket}")
        gateway = Daemon(state() / "bin/tidewater", "gateway", "run", *self.connection, *options)
        qemu_io = ("qemu-io", "--format=raw", f"nbd+unix:///{volume}?socket={socket}", "--cmd")
        try:
            eventually("the gateway", lambda: on("control", *qemu_io, "length"))
            on("control", *qemu_io, command)
        finally:
            gateway.stop()
