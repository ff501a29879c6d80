"""A Tidewater cluster outside Kubernetes: a meta node and a chunkserver on the control host, with their own CA."""

from cluster import CONTROL_ADDRESS, Daemon, on, scratch_directory, state


class ExternalCluster:
    ENDPOINT = f"{CONTROL_ADDRESS}:7400"

    def __init__(self, add_cleanup):
        self.directory = scratch_directory()
        self.binary = state() / "bin/tidewater"
        ca = f"--ca={self.directory}/ca"
        on("control", self.binary, "cert", "init", ca)
        for role in ("server", "admin"):
            on("control", self.binary, "cert", "issue", role, ca, "--role", role, "--out", self.directory / role)
        (self.directory / "chunkserver.toml").write_text('memory = "256MiB"\n[journal]\nsize = "64MiB"\n')

        def start(server, *options):
            files = (f"--data-dir={self.directory}/{server}", f"--tls-dir={self.directory}/server")
            add_cleanup(Daemon(self.binary, server, "run", *files, *options).stop)

        start("meta", "--id=1", f"--listen={self.ENDPOINT}")
        self.admin("--timeout=60s", "cluster", "init", f"--node=1={self.ENDPOINT}")
        addresses = (f"--listen={CONTROL_ADDRESS}:7410", f"--shard-listen={CONTROL_ADDRESS}:7411")
        start("chunkserver", f"--meta={self.ENDPOINT}", f"--config={self.directory}/chunkserver.toml", *addresses)

    def admin(self, *args):
        return on("control", self.binary, f"--endpoint={self.ENDPOINT}", f"--tls-dir={self.directory}/admin", *args)
