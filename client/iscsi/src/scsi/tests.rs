//! The disk against a model of reservations, and the stored records. The conformance suite covers the other commands.

use proptest::{collection::vec, prelude::*};

use super::{
    record::{RESERVATION_BYTES, ReservationError, Slots},
    reservation::REGISTRATIONS_MAX,
    *,
};

const SIZE_BYTES: u64 = 1 << 30;
const PORTS: usize = 3;
const TEST_UNIT_READY: [u8; 1] = [0];
const READ: [u8; 9] = [0x28, 0, 0, 0, 0, 0, 0, 0, 1];
const WRITE: [u8; 9] = [0x2a, 0, 0, 0, 0, 0, 0, 0, 1];

fn identity() -> Identity {
    Identity::new("cluster", 7, "port".to_owned())
}

/// Two of the ports belong to one initiator.
fn nexus(port: usize) -> Nexus {
    Nexus { isid: port as u64 % 2, initiator: format!("iqn.host-{}", port / 2).into() }
}

/// A disk with its state volume.
struct Stored {
    disk: Disk,
    slots: Slots,
    bytes: Vec<u8>,
}

impl Stored {
    fn open(bytes: Vec<u8>) -> Self {
        let (slots, reservations) = Slots::load(identity().id, &bytes).expect("valid");
        Self { disk: Disk::new(identity(), SIZE_BYTES, reservations), slots, bytes }
    }

    fn new() -> Self {
        Self::open(vec![0; RESERVATION_BYTES as usize])
    }

    fn run(&mut self, nexus: &Nexus, start: &[u8], data: &[u8]) -> Response {
        let mut cdb = [0; 16];
        cdb[..start.len()].copy_from_slice(start);
        let command = self.disk.decode(0, &cdb, data.len() as u64)?;
        match self.disk.start(nexus, command, data.to_vec().into())? {
            Step::Done(data) => return Ok(data),
            Step::Store(change) => {
                let (offset, record) = self.slots.encode(&change.next);
                self.bytes[offset as usize..][..record.len()].copy_from_slice(&record);
                self.slots.advance();
                self.disk.commit(change);
            }
            Step::Run(_) | Step::Reserved => {}
        }
        Ok(bytes::Bytes::new())
    }

    fn reserve_out(
        &mut self,
        nexus: &Nexus,
        action: u8,
        kind: u8,
        key: u64,
        other: u64,
    ) -> Response {
        let parameters = [key.to_be_bytes(), other.to_be_bytes(), [0; 8]].concat();
        self.run(nexus, &[0x5f, action, kind, 0, 0, 0, 0, 0, 24], &parameters)
    }

    fn reserve_in(&mut self, action: u8) -> Vec<u8> {
        self.run(&nexus(99), &[0x5e, action, 0, 0, 0, 0, 0, 0xff, 0xff], &[])
            .expect("reported")
            .into()
    }

    /// Connects the ports, and clears their first unit attention.
    fn connect(&mut self) {
        for port in (0..PORTS).map(nexus) {
            self.disk.connect(&port);
            assert_eq!(self.run(&port, &TEST_UNIT_READY, &[]), Err(Sense::POWER_ON.into()));
        }
    }
}

/// The rules of SPC-4, 5.13, for three ports. The key 0 means unregistered, and the type 0 unreserved.
#[derive(Default)]
struct Model {
    keys: [u64; PORTS],
    kind: u8,
    holder: usize,
    generation: u32,
}

impl Model {
    fn holds(&self, port: usize) -> bool {
        self.kind != 0 && self.keys[port] != 0 && (self.kind >= 7 || self.holder == port)
    }

    fn may_write(&self, port: usize) -> bool {
        self.kind == 0 || self.holds(port) || self.kind >= 5 && self.keys[port] != 0
    }

    /// Returns whether the command succeeds.
    fn apply(&mut self, port: usize, action: u8, kind: u8, key: u64, other: u64) -> bool {
        let is_registration = action == 0 || action == 6;
        if action != 6 && key != self.keys[port] || !is_registration && key == 0 {
            return false;
        }
        match action {
            0 | 6 => self.keys[port] = other,
            1 if self.kind == 0 => (self.kind, self.holder) = (kind, port),
            1 => return self.holds(port) && self.kind == kind,
            2 if !self.holds(port) => {}
            2 if self.kind == kind => self.kind = 0,
            2 => return false,
            3 => self.keys = [0; PORTS],
            _ => {
                let takes_all = self.kind >= 7 && other == 0;
                let takes_over =
                    takes_all || (1..7).contains(&self.kind) && self.keys[self.holder] == other;
                if !takes_all && (other == 0 || !self.keys.contains(&other)) {
                    return false;
                }
                self.keys =
                    self.keys.map(|known| if takes_all || known == other { 0 } else { known });
                if takes_over {
                    (self.keys[port], self.kind, self.holder) = (key, kind, port);
                }
            }
        }
        self.generation += u32::from(action != 1 && action != 2);
        if !(0..PORTS).any(|port| self.holds(port)) {
            self.kind = 0;
        }
        true
    }
}

proptest! {
    #[test]
    fn reservations_follow_the_model_across_failovers(
        steps in vec((0..PORTS, 0..7_u8, prop::sample::select(&[1_u8, 3, 5, 6, 7, 8][..]), 0..3_u64, 0..10_u8), 1..40),
    ) {
        let mut stored = Stored::new();
        let mut model = Model::default();
        for (port, action, kind, other, chance) in steps {
            let key = if chance == 0 { other } else { model.keys[port] };
            let result = stored.reserve_out(&nexus(port), action, kind, key, other);
            prop_assert_eq!(result.is_ok(), model.apply(port, action, kind, key, other), "{:?}", result);
            if chance == 1 {
                stored = Stored::open(stored.bytes);
            }
            for port in 0..PORTS {
                let may_read = model.may_write(port) || [1, 5, 7].contains(&model.kind);
                let conflict = |is_allowed: bool| (!is_allowed).then_some(Failure::Conflict);
                prop_assert_eq!(stored.run(&nexus(port), &WRITE, &[0; 512]).err(), conflict(model.may_write(port)));
                prop_assert_eq!(stored.run(&nexus(port), &READ, &[]).err(), conflict(may_read));
            }
            let report = stored.reserve_in(0);
            let mut keys: Vec<_> = report[8..].chunks(8).map(number).collect();
            let mut expected: Vec<_> = model.keys.into_iter().filter(|&key| key != 0).collect();
            keys.sort_unstable();
            expected.sort_unstable();
            prop_assert_eq!((number(&report[..4]) as u32, keys), (model.generation, expected));
            let report = stored.reserve_in(1);
            let holder_key = if model.kind >= 7 { 0 } else { model.keys[model.holder] };
            let held = report.get(21).map(|&kind| (kind, number(&report[8..16])));
            prop_assert_eq!(held, (model.kind != 0).then_some((model.kind, holder_key)));
        }
    }

    #[test]
    fn no_command_reaches_beyond_the_disk_or_its_limits(
        commands in vec((any::<u8>(), vec(prop_oneof![6 => Just(0), 2 => 0..32_u8, 1 => any::<u8>()], 15)), 64),
        byte in prop_oneof![Just(0), any::<u8>()],
    ) {
        let mut disk = Stored::new().disk;
        for (code, rest) in commands {
            let cdb = [&[code], &rest[..]].concat().try_into().expect("16 bytes");
            let Some(command) = [0, 512, 1024].iter().find_map(|&bytes| disk.decode(0, &cdb, bytes).ok()) else { continue };
            prop_assert!(command.buffer_bytes() <= TRANSFER_BYTES_MAX + (1 << 20));
            let data = vec![byte; command.data_out_bytes() as usize];
            let Ok(Step::Run(operation)) = disk.start(&nexus(0), command, data.into()) else { continue };
            let extents = match operation {
                Operation::Unmap(extents) => extents,
                Operation::Write { offset, data } | Operation::CompareAndWrite { offset, data, .. } => {
                    vec![Extent { offset, len: data.len() as u64 }]
                }
                Operation::Read(extent)
                | Operation::Verify { extent, .. }
                | Operation::Repeat { extent, .. }
                | Operation::LbaStatus { extent, .. } => vec![extent],
            };
            prop_assert!(extents.iter().all(|extent| extent.len > 0 && extent.offset + extent.len <= SIZE_BYTES));
        }
    }
}

#[test]
fn a_preemption_notifies_its_victim_and_a_change_of_type_the_others() {
    let mut stored = Stored::new();
    stored.connect();
    for port in 0..PORTS {
        stored.reserve_out(&nexus(port), 0, 0, 0, 10 + port as u64).expect("registered");
    }
    stored.reserve_out(&nexus(0), 1, 5, 10, 0).expect("reserved");
    stored.reserve_out(&nexus(1), 4, 6, 11, 10).expect("preempted");
    let attentions = [0, 1, 2].map(|port| stored.run(&nexus(port), &TEST_UNIT_READY, &[]).err());
    let expected = [Some(Sense::REGISTRATIONS_PREEMPTED), None, Some(Sense::RESERVATIONS_RELEASED)];
    assert_eq!(attentions, expected.map(|sense| sense.map(Failure::Check)));
    let status = stored.reserve_in(3);
    assert_eq!((number(&status[8..16]), &status[20..22]), (11, &[1, 6][..]));
    assert!(status[36..].starts_with(b"iqn.host-0,i,0x000000000001\0"));
}

#[test]
fn reserve_6_ends_with_its_session_and_excludes_persistent_reservations() {
    let mut stored = Stored::new();
    stored.run(&nexus(0), &[0x16], &[]).expect("reserved");
    assert_eq!(stored.run(&nexus(1), &READ, &[]), Err(Failure::Conflict));
    assert_eq!(stored.reserve_out(&nexus(1), 0, 0, 0, 1), Err(Failure::Conflict));
    stored.disk.disconnect(&nexus(0));
    stored.reserve_out(&nexus(1), 0, 0, 0, 1).expect("registered");
    assert_eq!(stored.run(&nexus(0), &[0x16], &[]), Err(Failure::Conflict));
}

#[test]
fn growth_is_reported_once_to_each_port() {
    let mut stored = Stored::new();
    stored.connect();
    for size_bytes in [2 * SIZE_BYTES, 4 << 40, SIZE_BYTES] {
        stored.disk.grow(size_bytes);
    }
    for port in (0..PORTS).map(nexus) {
        stored.run(&port, &[0x12, 0, 0, 0, 36], &[]).expect("INQUIRY ignores the attention");
        assert_eq!(stored.run(&port, &READ, &[]), Err(Sense::CAPACITY_CHANGED.into()));
        assert_eq!(stored.run(&port, &[0x25], &[]).expect("short")[..4], [0xff; 4]);
    }
    let long = stored
        .run(&nexus(0), &[0x9e, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 32], &[])
        .expect("long");
    assert_eq!((number(&long[..8]) + 1, number(&long[8..12]), long[13]), (8 << 30, 512, 3));
}

#[test]
fn the_identifier_depends_only_on_the_cluster_and_the_volume() {
    let id = |cluster, volume, port: &str| {
        hex::encode(Identity::new(cluster, volume, port.to_owned()).id)
    };
    assert_eq!(id("cluster", 7, "renamed"), "6025457a18c39b7fb9785e79ed16f9d8");
    assert_ne!(id("cluster", 7, ""), id("cluster", 8, ""));
    assert_ne!(id("cluster", 7, ""), id("other", 7, ""));
    let page = Stored::new().run(&nexus(0), &[0x12, 1, 0x83, 1, 0], &[]).expect("the page");
    assert_eq!(page[8..24], identity().id);
}

#[test]
fn a_torn_record_leaves_the_previous_one_and_foreign_or_damaged_ones_are_refused() {
    let mut stored = Stored::new();
    let second_slot = RESERVATION_BYTES as usize / 2;
    let torn = |bytes: &[u8], at: usize| {
        let mut bytes = bytes.to_vec();
        bytes[at + 40] ^= 1;
        bytes
    };
    stored.reserve_out(&nexus(0), 6, 0, 0, 1).expect("registered");
    assert_eq!(Stored::open(torn(&stored.bytes, 0)).reserve_in(0), [0; 8]);
    stored.reserve_out(&nexus(0), 6, 0, 0, 2).expect("registered");
    assert_eq!(number(&Stored::open(torn(&stored.bytes, second_slot)).reserve_in(0)[8..]), 1);
    let damaged = torn(&torn(&stored.bytes, 0), second_slot);
    assert_eq!(Slots::load(identity().id, &damaged).err(), Some(ReservationError::Damaged));
    assert_eq!(Slots::load([0; 16], &stored.bytes).err(), Some(ReservationError::Foreign));
}

#[test]
fn the_stored_format_is_stable() {
    let json = r#"{"generation":1,"registrations":[{"nexus":{"isid":1,"initiator":"iqn.host-0"},"key":9}],"reservation":{"kind":3,"holder":{"isid":1,"initiator":"iqn.host-0"}}}"#;
    let reservations: Reservations = serde_json::from_str(json).expect("decoded");
    assert!(reservations.allows_read(&nexus(1)) && !reservations.allows_read(&nexus(0)));
}

#[test]
fn a_record_holds_the_most_registrations_with_the_longest_names() {
    let mut stored = Stored::new();
    let port =
        |index: usize| Nexus { isid: (1 << 47) + index as u64, initiator: "n".repeat(223).into() };
    for index in 0..REGISTRATIONS_MAX {
        stored.reserve_out(&port(index), 0, 0, 0, u64::MAX).expect("registered");
    }
    stored.reserve_out(&port(0), 1, 1, u64::MAX, 0).expect("reserved");
    let refused = stored.reserve_out(&port(REGISTRATIONS_MAX), 0, 0, 0, 1);
    assert_eq!(refused, Err(Sense::TOO_MANY_REGISTRATIONS.into()));
    assert_eq!(Stored::open(stored.bytes).reserve_in(0).len(), 8 + 8 * REGISTRATIONS_MAX);
}
