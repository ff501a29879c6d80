//! A simulated operator that migrates the volume, pauses and rolls back, and faults aimed at each migration state.
//!
//! Most states last well under a second, so the random faults of `nemesis` would rarely hit them.

mod checker;
mod coverage;

use std::collections::BTreeMap;

use tidewater_meta::sim::{Command, MigrationStatus};
use tidewater_proto::{ids::ServerId, rpc};

pub use self::coverage::Coverage;
use self::{
    checker::Checker,
    coverage::{FAULTS, Harm, STATES, Victim},
};
use crate::{
    meta::{Then, VOLUME_ID},
    mutant::Mutant,
    nemesis::Ending,
    net::Site,
    queue::{MS, Micros, SECOND},
    world::{Event, World},
};

/// Mean interval between attempts to start a migration.
const BETWEEN: Micros = 40 * SECOND;

/// A scheduled step of the operator or of the fault injector.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    Start,
    Fault,
    RollBack,
    Pause,
    Resume,
}

#[derive(Default)]
pub(crate) struct Migrations {
    pub(crate) coverage: Coverage,
    checker: Checker,
    /// The status after the latest commit.
    status: Option<MigrationStatus>,
    /// The leader term in which the latest migration started.
    started_in: u64,
    /// In each migration state, faults cycle through [`FAULTS`] from this index, so that consecutive seeds cover them all.
    first_fault: usize,
    faults_by_state: BTreeMap<&'static str, usize>,
}

impl Migrations {
    pub(crate) fn new(seed: u64) -> Self {
        Self { first_fault: seed as usize % FAULTS.len(), ..Self::default() }
    }

    pub(crate) fn running(&self) -> Option<MigrationStatus> {
        self.status.filter(|status| STATES.contains(&status.state))
    }

    /// Whether the latest migration started before the leader of `term` was elected.
    pub(crate) fn predates(&self, term: u64) -> bool {
        self.started_in < term
    }
}

impl World {
    pub(crate) fn migration_step(&mut self, step: Step) {
        let running = self.migrations.running();
        match (step, running) {
            (Step::Start, _) => {
                let next = self.random.until_next(BETWEEN);
                self.queue.put(next, Event::Migration(Step::Start));
                if self.injecting && running.is_none() {
                    self.start_migration();
                }
            }
            (Step::Fault, Some(status)) if self.injecting => self.aim_fault(status.state),
            (Step::RollBack, Some(status)) => self.operate(Command::roll_back(status.id)),
            (Step::Pause, Some(status)) => self.operate(Command::set_paused(status.id, true)),
            (Step::Resume, Some(status)) if status.paused => {
                self.operate(Command::set_paused(status.id, false));
                self.queue.put(SECOND, Event::Migration(Step::Resume));
            }
            _ => {}
        }
    }

    /// Proposes an operator's command. It is lost if there is no leader.
    pub(crate) fn operate(&mut self, command: Command) {
        if self.meta.down_until <= self.queue.now() {
            self.propose(command, Then::Nothing);
        }
    }

    fn start_migration(&mut self) {
        let mut servers: Vec<_> = self.servers.keys().copied().collect();
        servers.sort_by_cached_key(|_| self.random.bits());
        if self.random.chance(500) {
            // Prefer empty servers, which grows the replica sets the most.
            servers.sort_by_key(|&server| self.meta.members_at(server).count());
        }
        servers.truncate(3);
        let probation_ms = self.random.within(200..4_000);
        let now = self.queue.now();
        match self.meta.core.migrate(VOLUME_ID, servers, probation_ms, now / MS) {
            Ok(command) => self.operate(command),
            Err(refused) => self.trace.line(now, || format!("migration refused: {refused}")),
        }
    }

    /// Checks INV-MIG after a commit, and schedules faults and operator steps for a new state.
    pub(crate) fn observe_migration(&mut self, command: &Command) {
        let status = self.meta.core.migration(VOLUME_ID);
        let before = std::mem::replace(&mut self.migrations.status, status);
        let Some(status) = status else { return };
        let checker = &mut self.migrations.checker;
        let records = self.meta.records();
        if let Err(violation) = checker.committed(status.state, command.is_migration(), records) {
            self.fail(format!("INV-MIG: migration {}: {violation}", status.id));
        }
        if status.paused && before != Some(status) {
            let after = self.random.within(MS..8 * SECOND);
            self.queue.put(after, Event::Migration(Step::Resume));
        }
        let left = before.map_or("", |before| before.state);
        if left == status.state {
            return;
        }
        self.trace.line(self.queue.now(), || format!("{status:?}"));
        self.migrations.coverage.transition(left, status.state);
        if status.state == "planned" {
            self.migrations.started_in = self.meta.term;
        }
        // The first fault in a state is certain and immediate, so coverage does not depend on luck.
        if !self.migrations.faults_by_state.contains_key(status.state) {
            self.queue.put(0, Event::Migration(Step::Fault));
        }
        for (step, per_mille) in [(Step::Fault, 250), (Step::RollBack, 90), (Step::Pause, 40)] {
            if self.random.chance(per_mille) {
                let latest = if self.random.chance(700) { 90 * MS } else { SECOND };
                let after = self.random.within(0..latest);
                self.queue.put(after, Event::Migration(step));
            }
        }
    }

    /// Passes a shard's verification result to the checker.
    pub(crate) fn observe_verification(&mut self, result: &rpc::VerifyResult) {
        self.migrations.checker.verified(result);
        if !result.mismatched.is_empty() && !self.unrepaired {
            self.fail(format!("INV-MIG: verification failed without a disk fault: {result:?}"));
        }
    }

    fn aim_fault(&mut self, state: &'static str) {
        let earlier = self.migrations.faults_by_state.get(state).copied().unwrap_or_default();
        let (harm, victim) = FAULTS[(self.migrations.first_fault + earlier) % FAULTS.len()];
        let Some(site) = self.find_victim(victim) else { return };
        self.migrations.faults_by_state.insert(state, earlier + 1);
        self.migrations.coverage.fault(state, harm, victim);
        match (harm, site) {
            (Harm::Kill, Site::Meta) => self.depose(),
            (Harm::Kill, Site::Server(server) | Site::Bulk(server)) => self.kill(server),
            (Harm::Kill, Site::Client(client)) => {
                self.note_fault(&format!("client {client} ends"));
                self.crash_client(client);
            }
            (Harm::Partition, _) => self.isolate(site),
        }
    }

    /// Picks a running process that has the given role in the migration.
    fn find_victim(&mut self, victim: Victim) -> Option<Site> {
        let checker = &self.migrations.checker;
        let mut servers: Vec<ServerId> = match victim {
            Victim::Leader => {
                return (self.meta.down_until <= self.queue.now()).then_some(Site::Meta);
            }
            Victim::Client => {
                let attached = (0..).zip(&self.clients).filter(|(_, client)| client.is_attached());
                let sites: Vec<_> = attached.map(|(client, _)| Site::Client(client)).collect();
                return self.random.pick(&sites);
            }
            Victim::Source => checker.sources().collect(),
            Victim::Destination => {
                let destinations = self.meta.core.destinations(VOLUME_ID).into_iter();
                destinations.filter(|&server| checker.lacked_a_segment(server)).collect()
            }
        };
        servers.retain(|server| self.servers[server].is_up());
        self.random.pick(&servers).map(Site::Server)
    }

    pub(crate) fn isolate(&mut self, site: Site) {
        self.note_fault(&format!("{site:?} is cut off from everything"));
        let number = self.random.bits();
        let servers = self.servers.keys().copied().map(Site::Server);
        let clients = (0..self.clients.len() as u32).map(Site::Client);
        for other in servers.chain(clients).chain([Site::Meta]).filter(|other| *other != site) {
            self.net.cut(number, site, other);
            self.net.cut(number, other, site);
        }
        let lasts = self.random.within(300 * MS..9 * SECOND);
        self.queue.put(lasts, Event::Ends(Ending::Heal(number)));
    }

    /// Commits the verification results in a heartbeat, and sends the reply with the current orders.
    pub(crate) fn exchange_verifications(
        &mut self,
        server: ServerId,
        life: u64,
        mut results: Vec<rpc::VerifyResult>,
    ) {
        let mut orders = self.meta.core.verify_orders(server);
        if self.mutant == Some(Mutant::ForgedCertificate) {
            results.extend(orders.drain(..).map(|order| {
                let rpc::VerifyOrder { volume, index, epoch, replicas: matched } = order;
                rpc::VerifyResult { volume, index, epoch, matched, ..Default::default() }
            }));
        }
        for result in results {
            if let Some(command) = self.meta.core.certify(server, &result) {
                self.propose(command, Then::Nothing);
            }
        }
        if !self.net.is_cut(Site::Meta, Site::Server(server)) {
            self.queue.put(MS, Event::HeartbeatReply { server, life, orders });
        }
    }
}
