//! Runs the client's state machine on several hosts, against the real attachment rules and their wire format.
//!
//! The test stands in for the handlers, the network and one primary. It delays and reorders answers, releases and
//! writes, and lets replaced processes keep running.

// The machine is private to the client, and depends only on the protocol.
#[expect(dead_code, reason = "the client uses the rest")]
#[path = "../../../../client/src/session/ownership.rs"]
mod ownership;

use std::collections::BTreeSet;

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_proto::{
    ids::{ServerId, SessionId, Token, VolumeId},
    rpc,
};

use self::ownership::{Call, Exit, Input, Ownership, OwnershipState, Release};
use crate::{
    service::wire,
    state::{
        command::{Active, Attach, Command, CreateSegment, Terms},
        handover::Op,
        outcome::Applied,
        rows::{AttachMode, AttachState, Holder, Liveness},
    },
    testing::{World, segment, volume},
};

const ID: VolumeId = VolumeId(1);
const HOSTS: [&str; 3] = ["a", "b", "c"];

struct Client {
    session: SessionId,
    ownership: Ownership,
    /// Answers on their way to the client. `None` reports that the attachment has ended.
    answers: Vec<(Call, Option<rpc::Attachment>)>,
    awaits_claim: bool,
}

/// A write on its way to the primary.
struct Write {
    session: SessionId,
    token: Token,
    /// Cleared when the client gives up on the write.
    is_awaited: bool,
}

struct Run {
    seed: u64,
    random: StdRng,
    world: World,
    /// The primary refuses writes with an older token.
    primary: Token,
    attaching: Vec<SessionId>,
    clients: Vec<Client>,
    writes: Vec<Write>,
    releases: Vec<Command>,
    /// The sessions whose writes were applied, without consecutive repetitions.
    writers: Vec<SessionId>,
    /// The states and releases that have occurred.
    seen: BTreeSet<String>,
}

fn take_any<T>(random: &mut StdRng, from: &mut Vec<T>) -> Option<T> {
    (!from.is_empty()).then(|| from.swap_remove(random.random_range(0..from.len())))
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut world = World::new(1);
        world.run(Command::CreateVolume(volume("v", 1))).unwrap();
        let placement = CreateSegment { segment: segment(0), servers: vec![ServerId(1)] };
        world.run(Command::CreateSegment(placement)).unwrap();
        let random = StdRng::seed_from_u64(seed);
        let primary = Token(0);
        let (attaching, clients, writes, releases, writers, seen) = Default::default();
        Self { seed, random, world, primary, attaching, clients, writes, releases, writers, seen }
    }

    fn attachment(&self, session: SessionId) -> Option<rpc::Attachment> {
        let state = &self.world.state;
        state.attachments.get(&session).map(|row| wire::attachment(state, row))
    }

    fn attach(&mut self, host: String) {
        let state = &self.world.state;
        // A gateway that restarts presents the tenure of its previous process.
        let own = state.attachments_of(ID).find(|row| row.holder.host == host);
        let tenure = own.map_or(0, |row| state.volumes.get(&ID).unwrap().tenure_of(row));
        let attach = Attach {
            volume: "v".to_owned(),
            mode: AttachMode::Exclusive,
            holder: Holder { host, ..Holder::default() },
            take_over: self.random.random_ratio(1, 30),
            take_over_own: self.random.random_ratio(1, 10),
            request: self.world.revision.to_string(),
            liveness: Liveness::Monitored,
            terms: Terms { accepts_handover: true, tenure: Some(tenure), ..Terms::default() },
        };
        if let Ok(Applied::Session(session)) = self.world.run(Command::Attach(attach)) {
            self.attaching.push(session);
        }
    }

    /// Answers an attach, unless it is still fencing the previous writer.
    fn answer_attach(&mut self) {
        let Some(session) = take_any(&mut self.random, &mut self.attaching) else { return };
        let Some(row) = self.world.state.attachments.get(&session) else { return };
        if row.state == AttachState::Fencing {
            return self.attaching.push(session);
        }
        let ownership = Ownership::new(&wire::attachment(&self.world.state, row));
        self.clients.push(Client { session, ownership, answers: Vec::new(), awaits_claim: false });
    }

    fn step(&mut self) {
        let volume = "v".to_owned();
        let host = HOSTS[self.random.random_range(0..3)].to_owned();
        let holder = self.world.state.lock_holder(ID).map(|row| (row.session, row.token));
        // The leader may reject any of these commands.
        let command = match self.random.random_range(0..200) {
            0..6 => Some(Command::Handover(Op::Announce { volume, host, lifetime_ms: 60_000 })),
            6 => Some(Command::Handover(Op::Withdraw { volume, host })),
            7 => holder.map(|(session, _)| Command::Detach { session, force: true }),
            8..24 => return self.attach(host),
            24..36 => return self.answer_attach(),
            36..44 => {
                let record = self.world.record(0);
                self.primary = record.token;
                let report =
                    Active { segment: segment(0), epoch: record.epoch, token: record.token };
                Some(Command::ReportActive { server: ServerId(1), reports: vec![report] })
            }
            44..56 => holder.map(|(session, token)| Command::AttachReady { session, token }),
            56..68 => take_any(&mut self.random, &mut self.releases),
            68..84 => return self.deliver_write(),
            _ => {
                let Some(mut client) = take_any(&mut self.random, &mut self.clients) else {
                    return;
                };
                let command = self.step_client(&mut client);
                self.seen.insert(format!("{:?}", client.ownership.state));
                self.clients
                    .extend((client.ownership.state != OwnershipState::Ended).then_some(client));
                command
            }
        };
        drop(command.map(|command| self.world.run(command)));
    }

    fn deliver_write(&mut self) {
        let Some(write) = take_any(&mut self.random, &mut self.writes) else { return };
        if write.token == self.primary && self.writers.last() != Some(&write.session) {
            let has_returned = self.writers.contains(&write.session);
            assert!(
                !has_returned,
                "INV-HANDOVER: seed {}: a write follows its successor's",
                self.seed
            );
            self.writers.push(write.session);
        }
    }

    /// Does what `Lock` and `LocalVolume` do with the machine. Returns a command to propose at once.
    fn step_client(&mut self, client: &mut Client) -> Option<Command> {
        let Client { session, ownership, answers, awaits_claim } = client;
        let session = *session;
        let is_claiming = ownership.state == OwnershipState::Claiming;
        let awaited = self.writes.iter().position(|w| w.session == session && w.is_awaited);
        match (self.random.random_range(0..100), awaited) {
            (0..12, _) if ownership.state != OwnershipState::Draining => {
                *awaits_claim |= ownership.step(Input::Write) == OwnershipState::Claiming;
                if !ownership.needs_claim() {
                    assert!(!*awaits_claim, "seed {}: a write precedes the snapshot", self.seed);
                    self.writes.push(Write { session, token: ownership.token, is_awaited: true });
                }
            }
            (12..16, Some(index)) => {
                self.writes[index].is_awaited = false;
                ownership.step(Input::WriteInDoubt);
            }
            (16..28, _) if is_claiming => {
                let force = self.random.random_ratio(1, 8);
                return Some(Command::Handover(Op::Claim { session, force }));
            }
            (28..38, _) if is_claiming => answers.push((Call::Claim, self.attachment(session))),
            (38..50, _) => answers.push((Call::Watch, self.attachment(session))),
            (50..54, _) => answers.push((Call::Check(self.primary), self.attachment(session))),
            (54..84, _) => {
                let (call, own) = take_any(&mut self.random, answers)?;
                *awaits_claim &= call != Call::Claim || !own.as_ref().is_some_and(|own| own.ready);
                ownership.step(own.as_ref().map_or(Input::Fenced, |own| Input::Answer(call, own)));
            }
            (84..98, None) if ownership.state == OwnershipState::Draining => {
                self.end(client, Exit::Flushed);
            }
            (84..98, _) => _ = ownership.step(Input::OfferDrain),
            (98, None) => self.end(client, Exit::Flushed),
            (98, Some(_)) => self.end(client, Exit::Unflushed),
            (99, Some(_)) => self.end(client, Exit::Abandon { is_writer: true }),
            _ => {}
        }
        None
    }

    fn end(&mut self, client: &mut Client, exit: Exit) {
        let session = client.session;
        let release = client.ownership.end(exit);
        self.seen.insert(format!("{release:?}"));
        self.releases.push(match release {
            Release::Nothing => return,
            Release::HandOver { needs_fence: false } => Command::Handover(Op::Yield { session }),
            Release::HandOver { needs_fence: true } => Command::Detach { session, force: false },
            Release::Detach { force } => Command::Detach { session, force },
        });
    }

    /// The sessions that have sent a write, or may send one now, which the primary has not fenced.
    fn possible_writers(&self) -> BTreeSet<SessionId> {
        let admitted = self.clients.iter().filter(|client| !client.ownership.needs_claim());
        let admitted = admitted.map(|client| (client.session, client.ownership.token));
        let all = admitted.chain(self.writes.iter().map(|write| (write.session, write.token)));
        all.filter(|&(_, token)| token >= self.primary).map(|(session, _)| session).collect()
    }
}

#[test]
fn no_history_of_attaches_and_handovers_has_a_second_writer() {
    let mut seen = BTreeSet::new();
    let mut writers = 0;
    for seed in 0..200 {
        let mut run = Run::new(seed);
        for step in 0..1_500 {
            run.step();
            let possible = run.possible_writers();
            assert!(
                possible.len() <= 1,
                "INV-HANDOVER: seed {seed}, step {step}: {possible:?} can write"
            );
        }
        writers += run.writers.len();
        seen.append(&mut run.seen);
    }
    assert!(writers > 1_000, "only {writers} sessions have written");
    assert_eq!(seen.len(), 5 + 4, "some state or release never occurred: {seen:?}");
}
