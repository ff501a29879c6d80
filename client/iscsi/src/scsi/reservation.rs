//! Persistent reservations (SPC-4, 5.13). They always persist, whether or not the initiator asks for it.

use std::sync::Arc;

use bytes::BufMut as _;
use serde::{Deserialize, Serialize};

use super::{
    Failure, Sense,
    inquiry::{PORT, padded},
    number,
};

/// The length of the parameters of PERSISTENT RESERVE OUT.
pub(super) const PARAMETER_BYTES: usize = 24;
pub(super) const REGISTRATIONS_MAX: usize = 128;

const REGISTER: u8 = 0;
const RESERVE: u8 = 1;
const RELEASE: u8 = 2;
const CLEAR: u8 = 3;
const PREEMPT_AND_ABORT: u8 = 5;
const REGISTER_AND_IGNORE: u8 = 6;

/// An initiator's port. With only one target port, it identifies a path to the disk.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Nexus {
    pub(crate) isid: u64,
    pub(crate) initiator: Arc<str>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Registration {
    nexus: Nexus,
    key: u64,
}

/// The type of a reservation, by its code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Type(u8);

impl Type {
    fn decode(scope_and_type: u8) -> Result<Self, Sense> {
        match scope_and_type {
            1 | 3 | 5..=8 => Ok(Self(scope_and_type)),
            _ => Err(Sense::invalid_field(2)),
        }
    }

    fn excludes_readers(self) -> bool {
        matches!(self.0, 3 | 6 | 8)
    }

    fn admits_registrants(self) -> bool {
        self.0 >= 5
    }

    fn is_held_by_all(self) -> bool {
        self.0 >= 7
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Reservation {
    kind: Type,
    /// `None` if every registrant is a holder.
    holder: Option<Nexus>,
}

impl Reservation {
    fn new(kind: Type, sender: &Nexus) -> Self {
        Self { kind, holder: (!kind.is_held_by_all()).then(|| sender.clone()) }
    }

    fn is_held_by(&self, registrant: &Nexus) -> bool {
        self.holder.as_ref().is_none_or(|holder| holder == registrant)
    }
}

/// The registrations and the reservation of a disk. The names of all fields are a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reservations {
    generation: u32,
    registrations: Vec<Registration>,
    reservation: Option<Reservation>,
}

/// The effect of a PERSISTENT RESERVE OUT, which applies once `next` is stored.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) next: Reservations,
    /// The ports whose commands must be aborted.
    pub(crate) aborted: Vec<Nexus>,
    pub(super) attentions: Vec<(Nexus, Sense)>,
    sender: Nexus,
}

impl Reservations {
    pub(super) fn registrations(&self) -> usize {
        self.registrations.len()
    }

    /// Returns the holder, or the first one of several.
    pub(crate) fn holder(&self) -> Option<&Nexus> {
        let first = self.registrations.first().map(|registration| &registration.nexus);
        self.reservation.as_ref()?.holder.as_ref().or(first)
    }

    fn key_of(&self, nexus: &Nexus) -> Option<u64> {
        self.registrations.iter().find(|known| known.nexus == *nexus).map(|known| known.key)
    }

    /// Whether a reservation exists and gives `nexus` full access.
    pub(super) fn favours(&self, nexus: &Nexus) -> bool {
        self.reservation.as_ref().is_some_and(|held| {
            (held.kind.admits_registrants() || held.is_held_by(nexus))
                && self.key_of(nexus).is_some()
        })
    }

    pub(super) fn allows_write(&self, nexus: &Nexus) -> bool {
        self.reservation.is_none() || self.favours(nexus)
    }

    pub(super) fn allows_read(&self, nexus: &Nexus) -> bool {
        self.reservation.as_ref().is_none_or(|held| !held.kind.excludes_readers())
            || self.favours(nexus)
    }

    /// Answers PERSISTENT RESERVE IN.
    pub(super) fn report(&self, action: u8) -> Vec<u8> {
        const READ_KEYS: u8 = 0;
        const READ_RESERVATION: u8 = 1;
        const REPORT_CAPABILITIES: u8 = 2;
        let mut body = Vec::new();
        match action {
            READ_KEYS => {
                body.extend(self.registrations.iter().flat_map(|known| known.key.to_be_bytes()));
            }
            READ_RESERVATION => {
                if let Some(Reservation { kind, holder }) = &self.reservation {
                    body.put_u64(
                        holder.as_ref().and_then(|holder| self.key_of(holder)).unwrap_or(0),
                    );
                    body.put_slice(&[0, 0, 0, 0, 0, kind.0, 0, 0]);
                }
            }
            // RESERVE (6) is handled compatibly, all ports may be named, persistence is active, and all six types exist.
            REPORT_CAPABILITIES => return vec![0, 8, 0x15, 0x81, 0xea, 0x01, 0, 0],
            _ => body.extend(self.registrations.iter().flat_map(|known| self.full_status(known))),
        }
        [&self.generation.to_be_bytes(), &(body.len() as u32).to_be_bytes(), &body[..]].concat()
    }

    fn full_status(&self, Registration { nexus, key }: &Registration) -> Vec<u8> {
        const ISCSI_PORT_NAME: u16 = 0x4500;
        let held = self.reservation.as_ref().filter(|held| held.is_held_by(nexus));
        let name = padded(&format!("{},i,0x{:012x}", nexus.initiator, nexus.isid));
        let mut data = key.to_be_bytes().to_vec();
        data.put_u32(0);
        data.put_slice(&held.map_or([0, 0], |held| [1, held.kind.0]));
        data.put_u32(0);
        data.put_u16(PORT);
        data.put_u32(4 + name.len() as u32);
        data.put_u16(ISCSI_PORT_NAME);
        data.put_u16(name.len() as u16);
        data.put_slice(&name);
        data
    }

    /// Works out the effect of a PERSISTENT RESERVE OUT from `sender`.
    pub(super) fn plan(
        &self,
        sender: &Nexus,
        action: u8,
        scope_and_type: u8,
        parameters: &[u8],
    ) -> Result<Change, Failure> {
        const NAMES_OTHER_PORTS: u8 = 0x08;
        if parameters.len() != PARAMETER_BYTES {
            return Err(Sense::PARAMETER_LIST_LENGTH.into());
        }
        if parameters[20] & NAMES_OTHER_PORTS != 0 {
            return Err(Sense::INVALID_PARAMETER.into());
        }
        let key = number(&parameters[..8]);
        let action_key = number(&parameters[8..16]);
        let is_entitled = match action {
            REGISTER_AND_IGNORE => true,
            REGISTER => self.key_of(sender).unwrap_or(0) == key,
            _ => self.key_of(sender) == Some(key),
        };
        if !is_entitled {
            return Err(Failure::Conflict);
        }
        let mut change = Change {
            next: self.clone(),
            aborted: Vec::new(),
            attentions: Vec::new(),
            sender: sender.clone(),
        };
        match action {
            REGISTER | REGISTER_AND_IGNORE if action_key == 0 => change.unregister(),
            REGISTER | REGISTER_AND_IGNORE => change.register(action_key)?,
            RESERVE => change.reserve(Type::decode(scope_and_type)?)?,
            RELEASE => change.release(scope_and_type)?,
            CLEAR => change.clear(),
            _ => change.preempt(action_key, scope_and_type, action == PREEMPT_AND_ABORT)?,
        }
        if !matches!(action, RESERVE | RELEASE) {
            change.next.generation = self.generation.wrapping_add(1);
        }
        if change.next.registrations.is_empty() {
            change.next.reservation = None;
        }
        Ok(change)
    }
}

impl Change {
    fn notify_other_registrants(&mut self, sense: Sense) {
        let others = self.next.registrations.iter().filter(|known| known.nexus != self.sender);
        self.attentions.extend(others.map(|known| (known.nexus.clone(), sense)));
    }

    fn register(&mut self, key: u64) -> Result<(), Sense> {
        let registrations = &mut self.next.registrations;
        if let Some(own) = registrations.iter_mut().find(|known| known.nexus == self.sender) {
            own.key = key;
        } else if registrations.len() < REGISTRATIONS_MAX {
            registrations.push(Registration { nexus: self.sender.clone(), key });
        } else {
            return Err(Sense::TOO_MANY_REGISTRATIONS);
        }
        Ok(())
    }

    fn unregister(&mut self) {
        self.next.registrations.retain(|known| known.nexus != self.sender);
        if self
            .next
            .reservation
            .as_ref()
            .is_some_and(|held| held.holder.as_ref() == Some(&self.sender))
        {
            self.end_reservation();
        }
    }

    fn end_reservation(&mut self) {
        if self.next.reservation.take().is_some_and(|held| held.kind.admits_registrants()) {
            self.notify_other_registrants(Sense::RESERVATIONS_RELEASED);
        }
    }

    fn reserve(&mut self, kind: Type) -> Result<(), Failure> {
        let wanted = Reservation::new(kind, &self.sender);
        let held = self.next.reservation.get_or_insert_with(|| wanted.clone());
        if *held == wanted { Ok(()) } else { Err(Failure::Conflict) }
    }

    fn release(&mut self, scope_and_type: u8) -> Result<(), Sense> {
        match self.next.reservation.as_ref().filter(|held| held.is_held_by(&self.sender)) {
            Some(held) if held.kind.0 != scope_and_type => return Err(Sense::INVALID_RELEASE),
            Some(_) => self.end_reservation(),
            None => {}
        }
        Ok(())
    }

    fn clear(&mut self) {
        self.notify_other_registrants(Sense::RESERVATIONS_PREEMPTED);
        self.next.registrations.clear();
    }

    fn preempt(
        &mut self,
        victim_key: u64,
        scope_and_type: u8,
        aborts: bool,
    ) -> Result<(), Failure> {
        // The key 0 names a reservation that all registrants hold.
        let taken = self.next.reservation.clone().filter(|held| {
            held.holder.as_ref().map_or(Some(0), |holder| self.next.key_of(holder))
                == Some(victim_key)
        });
        if victim_key == 0 && taken.is_none() {
            return Err(Sense::INVALID_PARAMETER.into());
        }
        let is_victim = |known: &mut Registration| {
            let becomes_holder = taken.is_some() && known.nexus == self.sender;
            (victim_key == 0 || known.key == victim_key) && !becomes_holder
        };
        let victims: Vec<_> = self.next.registrations.extract_if(.., is_victim).collect();
        if let Some(taken) = taken {
            let kind = Type::decode(scope_and_type)?;
            self.next.reservation = Some(Reservation::new(kind, &self.sender));
            if kind != taken.kind {
                self.notify_other_registrants(Sense::RESERVATIONS_RELEASED);
            }
        } else if victims.is_empty() {
            return Err(Failure::Conflict);
        }
        for Registration { nexus, .. } in
            victims.into_iter().filter(|known| known.nexus != self.sender)
        {
            self.aborted.extend(aborts.then(|| nexus.clone()));
            self.attentions.push((nexus, Sense::REGISTRATIONS_PREEMPTED));
        }
        Ok(())
    }
}
