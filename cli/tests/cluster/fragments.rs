//! Fragments on real chunkservers: pieces are overwritten in the slot files while their servers keep running.

use std::{collections::BTreeMap, fs::OpenOptions, os::unix::fs::FileExt as _, time::Duration};

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use tidewater_cli::{
    harness::{ClusterSpec, Daemon, DeviceSpec},
    nbd_client::NbdClient,
};
use tidewater_proto::{
    erasure::{Base, Scheme},
    ids::ServerId,
    rpc::Tier,
};

use crate::{
    binary::tidewater,
    corruption::slots,
    migration::run,
    observe::metric,
    scene::{Scene, VOLUME},
};

const MIB: usize = 1 << 20;
const BLOCK: usize = 4096;
/// Each segment is one stripe.
const SEGMENT: usize = 4 * MIB;
const LIMIT: Duration = Duration::from_mins(3);
const META: Daemon = Daemon::Meta(0);
/// The parity rows of 4+2, as docs/reference/formats.md gives them.
const PARITY: [[u8; 4]; 2] = [[27, 28, 18, 20], [28, 27, 20, 18]];

/// Multiplies in GF(2^8) with the polynomial 0x11d.
fn multiply(mut a: u8, b: u8) -> u8 {
    let mut product = 0;
    for bit in 0..8 {
        product ^= a * (b >> bit & 1);
        a = (a << 1) ^ (0x1d * (a >> 7));
    }
    product
}

/// A coded volume of random data.
struct Fixture {
    scene: Scene,
    nbd: NbdClient,
    data: Vec<u8>,
    daemons: BTreeMap<ServerId, Daemon>,
    /// By segment.
    bases: Vec<Base>,
}

impl Fixture {
    fn start(spec: ClusterSpec, segments: usize) -> Self {
        let spec = ClusterSpec { segment_bytes: SEGMENT as u64, ..spec };
        let mut data = vec![0; segments * SEGMENT];
        StdRng::seed_from_u64(27).fill_bytes(&mut data);
        let mut scene = Scene::start(spec, data.len() as u64);
        let mut nbd = scene.nbd();
        for (at, chunk) in (0..).step_by(MIB).zip(data.chunks(MIB)) {
            nbd.write(at, chunk, false).expect("written");
        }
        scene.cluster.encode(VOLUME, Scheme { data: 4, parity: 2 }, LIMIT).expect("coded");
        let id = |daemon| ServerId(scene.cluster.server_run(daemon).expect("registered").server);
        let daemons = (0..7).map(Daemon::Chunkserver).map(|daemon| (id(daemon), daemon)).collect();
        let mut fixture = Self { scene, nbd, data, daemons, bases: Vec::new() };
        fixture.await_bases("a base for every segment", |bases| bases.len() == segments);
        fixture
    }

    /// Waits until the bases pass `is_done`, and all their fragments are intact.
    fn await_bases(&mut self, what: &str, is_done: impl Fn(&[Base]) -> bool) {
        let volume = self.scene.volume;
        let found = self.scene.cluster.await_condition(what, LIMIT, |cluster| {
            let bases = cluster.bases(volume).map_err(|e| e.to_string())?;
            let bases: Vec<Base> = bases.into_iter().map(|(_, base)| base).collect();
            let mut fragments = bases.iter().flat_map(|base| &base.fragments);
            let is_settled = fragments.all(|f| !f.damaged && f.replacement.is_none());
            if is_settled && is_done(&bases) { Ok(bases) } else { Err(format!("{bases:?}")) }
        });
        self.bases = found.expect("the bases are as expected");
    }

    /// Stops the meta node, so that nothing is rebuilt.
    fn stop_meta(&mut self) {
        self.scene.await_full_redundancy();
        for chunk in 0..self.data.len() / MIB {
            assert!(self.read(chunk), "chunk {chunk} is readable before any further loss");
        }
        self.scene.cluster.kill(META).expect("killed");
    }

    fn daemon(&self, segment: usize, column: usize) -> Daemon {
        self.daemons[&self.bases[segment].fragments[column].server]
    }

    fn first_block(&self, segment: usize, column: usize) -> Vec<u8> {
        let byte = |column: usize, at: usize| self.data[segment * SEGMENT + column * MIB + at];
        let coded = |at| match column.checked_sub(4) {
            None => byte(column, at),
            Some(row) => (0..4).fold(0, |sum, c| sum ^ multiply(PARITY[row][c], byte(c, at))),
        };
        (0..BLOCK).map(coded).collect()
    }

    /// Overwrites the only piece of a fragment, and any freed slot with the same contents.
    fn destroy(&self, segment: usize, column: usize) {
        let directory =
            self.scene.cluster.directory().join(self.daemon(segment, column).to_string());
        let wanted = self.first_block(segment, column);
        let mut block = [0; BLOCK];
        let mut found = 0;
        for path in slots(&directory).expect("a directory") {
            let file = OpenOptions::new().read(true).write(true).open(path).expect("a file");
            let starts = (0..file.metadata().expect("a size").len()).step_by(MIB);
            let holds = |at: &u64| file.read_exact_at(&mut block, *at).is_ok() && block == *wanted;
            for at in starts.filter(holds).collect::<Vec<_>>() {
                file.write_all_at(&vec![0x5a; MIB], at).expect("overwritten");
                found += 1;
            }
            file.sync_all().expect("on the disk");
        }
        assert!(found > 0, "column {column} of segment {segment} is not on its server");
    }

    /// Returns whether a chunk is readable, and panics if it has the wrong contents.
    fn read(&mut self, chunk: usize) -> bool {
        let mut back = vec![0; MIB];
        let is_read = self.nbd.read((chunk * MIB) as u64, &mut back).is_ok();
        assert!(!is_read || back == self.data[chunk * MIB..][..MIB], "wrong data in chunk {chunk}");
        is_read
    }

    fn total(&self, name: &str) -> f64 {
        self.daemons.values().map(|&daemon| metric(&self.scene.cluster, daemon, name)).sum()
    }
}

#[test]
fn any_two_destroyed_fragments_read_correctly_and_three_never_give_corrupt_data() {
    let pairs = (0..6).flat_map(|a| (0..a).map(move |b| vec![a, b]));
    let losses: Vec<Vec<usize>> = pairs.chain([vec![0, 1, 2], vec![3, 4, 5]]).collect();
    assert_eq!(losses.len(), 15 + 2);
    let spec = ClusterSpec::for_erasure();
    let mut fixture = Fixture::start(spec, losses.len());
    fixture.stop_meta();
    for (segment, lost) in losses.iter().enumerate() {
        for &column in lost {
            fixture.destroy(segment, column);
        }
        for column in 0..4 {
            let is_recoverable = lost.len() == 2 || !lost.contains(&column);
            assert_eq!(
                fixture.read(segment * 4 + column),
                is_recoverable,
                "{column} without {lost:?}"
            );
        }
    }
    assert!(fixture.total("tidewater_coded_reads_total{result=\"decoded\"}") >= 20.0);
}

#[test]
fn the_scrub_gets_corrupt_pieces_rebuilt_and_a_device_drain_moves_fragments() {
    let device = |name: &str, tier| DeviceSpec { name: name.into(), tier, ..DeviceSpec::default() };
    let spec = ClusterSpec {
        devices: vec![device("nvme", Tier::Nvme), device("hdd", Tier::Hdd)],
        ..ClusterSpec::for_erasure().with_scrub()
    };
    let mut fixture = Fixture::start(spec, 2);
    let corrupt = [(0, 1), (1, 5)];
    let old = corrupt.map(|(segment, column)| fixture.bases[segment].fragments[column].id);
    for (segment, column) in corrupt {
        fixture.destroy(segment, column);
    }
    fixture.await_bases("the corrupt fragments to be replaced", |bases| {
        bases.iter().flat_map(Base::locations).all(|at| !old.contains(&at.id))
    });
    assert!(fixture.total("tidewater_damaged_fragments_total") >= 2.0);

    let daemon = fixture.daemon(1, 5);
    let rebuilt = fixture.bases[1].fragments[5];
    let cluster = &mut fixture.scene.cluster;
    let on_hdd = cluster.await_condition("the fragment on the slowest tier", LIMIT, |cluster| {
        let devices = cluster.server(daemon).map_err(|e| e.to_string())?.devices;
        let is_used = devices.iter().any(|d| d.name == "hdd" && d.used_bytes > 0);
        if is_used { Ok(()) } else { Err(format!("{devices:?}")) }
    });
    on_hdd.expect("placed there");
    run(cluster, &format!("device drain {} hdd --wait", rebuilt.server.0)).expect_code(0);

    // Both segments now need their replacements.
    fixture.stop_meta();
    for (segment, column) in [(0, 0), (0, 4), (1, 2), (1, 4)] {
        fixture.destroy(segment, column);
    }
    assert!((0..8).all(|chunk| fixture.read(chunk)));

    fixture.scene.cluster.kill(daemon).expect("killed");
    let directory = fixture.scene.cluster.directory().join(daemon.to_string());
    let directory = directory.to_str().expect("UTF-8");
    let report = tidewater(&["debug", "verify-store", directory, "-o", "json"]).json();
    let copies = report["copies"].as_array().expect("a list");
    let seen = copies.iter().find(|copy| copy["replica"] == rebuilt.id.0).expect("listed");
    assert_eq!(
        (&seen["state"], &seen["chunks"], &seen["badBlocks"]),
        (&"fragment".into(), &1.into(), &0.into())
    );
}
