//! Fixture for the erasure-coding tests: seven chunkservers and a volume whose every byte is known.

use std::time::Duration;

use serde_json::Value;
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon},
    nbd_client::NbdClient,
};
use tidewater_proto::erasure::Base;

use crate::{
    migration::run,
    scene::{Scene, VOLUME},
    telemetry::poll_output,
};

pub(crate) const MIB: usize = 1 << 20;
/// Two segments, of two stripes each.
pub(crate) const BYTES: usize = 16 * MIB;
/// Timeout for encoding, thawing or rebuilding, which normally take seconds.
pub(crate) const LIMIT: Duration = Duration::from_mins(3);

pub(crate) struct Coded {
    pub(crate) scene: Scene,
    pub(crate) nbd: NbdClient,
    /// The contents that the volume must have.
    pub(crate) data: Vec<u8>,
}

/// Bytes that differ for each seed and do not compress.
pub(crate) fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(len);
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    while bytes.len() < len {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(len);
    bytes
}

/// Asserts that an export has exactly these contents.
pub(crate) fn assert_holds(nbd: &mut NbdClient, data: &[u8]) {
    let mut back = vec![0; MIB];
    for (chunk, expected) in data.chunks(MIB).enumerate() {
        nbd.read((chunk * MIB) as u64, &mut back).expect("read");
        assert!(back == expected, "chunk {chunk} has wrong contents");
    }
}

pub(crate) fn spec() -> ClusterSpec {
    ClusterSpec { repair_delay: Duration::from_secs(2), ..ClusterSpec::for_erasure() }
}

impl Coded {
    /// Starts a cluster and fills the volume, which is not yet coded.
    pub(crate) fn filled(spec: ClusterSpec) -> Self {
        let scene = Scene::start(spec, BYTES as u64);
        let mut coded = Self { nbd: scene.nbd(), scene, data: vec![0; BYTES] };
        for chunk in 0..BYTES / MIB {
            coded.write(chunk * MIB, &noise(chunk as u64 + 1, MIB));
        }
        coded.scene.await_full_redundancy();
        coded
    }

    pub(crate) fn write(&mut self, offset: usize, bytes: &[u8]) {
        self.nbd.write(offset as u64, bytes, true).expect("written");
        self.data[offset..][..bytes.len()].copy_from_slice(bytes);
    }

    pub(crate) fn discard(&mut self, offset: usize, len: usize) {
        self.nbd.trim(offset as u64, len as u32).expect("discarded");
        self.data[offset..][..len].fill(0);
    }

    pub(crate) fn check(&mut self) {
        assert_holds(&mut self.nbd, &self.data);
    }

    pub(crate) fn ok(&self, command: &str) -> Value {
        run(&self.scene.cluster, command).expect_code(0).json()
    }

    /// Waits for `look` to succeed.
    pub(crate) fn until<T>(
        &mut self,
        what: &str,
        look: impl FnMut(&Cluster) -> Result<T, String>,
    ) -> T {
        self.scene
            .cluster
            .await_condition(what, LIMIT, look)
            .unwrap_or_else(|error| panic!("{error}"))
    }

    /// Repeats a command until its JSON output passes `wanted`.
    pub(crate) fn await_output(&mut self, command: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        self.until(command, |cluster| poll_output(cluster, command, &wanted))
    }

    /// Waits until `health` has a finding with this code, or until it has none.
    pub(crate) fn await_finding(&mut self, code: &str, is_wanted: bool) {
        self.await_output("health", |health| {
            let findings = health["items"].as_array();
            findings.is_some_and(|all| all.iter().any(|f| f["code"] == code) == is_wanted)
        });
    }

    /// Codes the whole volume, and waits until no chunk is replicated.
    pub(crate) fn encode(&mut self) {
        let scheme = "4+2".parse().expect("a scheme");
        let cluster = &mut self.scene.cluster;
        cluster.encode(VOLUME, scheme, LIMIT).unwrap_or_else(|error| panic!("{error}"));
        cluster
            .await_coding(VOLUME, "all data to be coded", LIMIT, |status| {
                status.replicated_bytes == 0
            })
            .unwrap_or_else(|error| panic!("{error}"));
    }

    pub(crate) fn bases(&self) -> Vec<Base> {
        let bases = self.scene.cluster.bases(self.scene.volume).expect("listed");
        bases.into_iter().map(|(_, base)| base).collect()
    }

    pub(crate) fn daemon_of(&self, server: u64) -> Daemon {
        self.scene.cluster.daemon_of(server).expect("listed").expect("a known server")
    }

    /// Waits until the space in use on all devices is within `range`.
    pub(crate) fn await_used(&mut self, range: std::ops::RangeInclusive<usize>) {
        self.until(&format!("{range:?} bytes to be in use"), |cluster| {
            let servers = cluster.servers().map_err(|e| e.to_string())?;
            let used =
                servers.iter().map(|s| s.devices.iter().map(|d| d.used_bytes as usize).sum());
            let used: Vec<usize> = used.collect();
            if range.contains(&used.iter().sum()) { Ok(()) } else { Err(format!("{used:?}")) }
        });
    }
}
