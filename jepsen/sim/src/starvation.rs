//! Processes that lack CPU time. Each runs briefly between long stops, while its clocks continue.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use tidewater_proto::{resources::cpu::Meter, rpc::CpuShortage};

use crate::{
    net::Site,
    queue::{MS, Micros},
    world::{Event, World},
};

/// How long a starved process runs between two stops.
const RUN: Range<Micros> = 5 * MS..50 * MS;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    Stop(Site),
    ResumeClient(u32),
    /// The timer with which a server or the leader measures its own delays, and the time at which it was set.
    Pulse(Site, Micros),
}

#[derive(Default)]
pub(crate) struct Starvation {
    /// The longest stop of each starved process.
    stops: BTreeMap<Site, Micros>,
    /// The production meter of each process that is starved, or has yet to notice the end of that.
    meters: BTreeMap<Site, Meter>,
    leader_stopped_until: Micros,
    /// How long new calls queue at the leader, in addition to its stops.
    backlog: Micros,
    /// When the leader takes the last queued call.
    last_call: Micros,
}

impl Starvation {
    pub(crate) fn starves(&self, site: Site) -> bool {
        self.stops.contains_key(&site)
    }

    /// Whether the leader or a server is starved.
    pub(crate) fn starves_the_cluster(&self) -> bool {
        self.stops.keys().any(|site| !matches!(site, Site::Client(_)))
    }

    /// The shortage that a process has measured.
    pub(crate) fn shortage(&self, site: Site) -> CpuShortage {
        self.meters.get(&site).map_or(CpuShortage::None, Meter::shortage)
    }

    /// When the leader takes a call that arrives `at`. A starved leader takes calls late, and in their order.
    pub(crate) fn queue_call(&mut self, at: Micros) -> Micros {
        if self.backlog > 0 {
            self.last_call = self.last_call.max(at + self.backlog);
        }
        self.last_call.max(at)
    }

    /// The time to which a stopped leader defers `event`.
    pub(crate) fn defers(&self, event: &Event, now: Micros) -> Option<Micros> {
        let is_leaders = matches!(
            event,
            Event::Call(_)
                | Event::Commit { .. }
                | Event::Plan
                | Event::Starvation(Step::Pulse(Site::Meta, _))
        );
        (is_leaders && self.leader_stopped_until > now).then_some(self.leader_stopped_until)
    }
}

impl World {
    pub(crate) fn starve(&mut self, site: Site, longest_stop: Micros) {
        self.starvation.stops.insert(site, longest_stop);
        if !matches!(site, Site::Client(_)) {
            self.set_timer(site, Meter::default());
        }
        self.stop_briefly(site);
    }

    /// Each process runs freely once its present stop is over.
    pub(crate) fn end_starvation(&mut self) {
        self.starvation.stops.clear();
        self.starvation.backlog = 0;
    }

    pub(crate) fn starvation_step(&mut self, step: Step) {
        match step {
            Step::Stop(site) => self.stop_briefly(site),
            Step::ResumeClient(client) => self.machines.resume(client),
            Step::Pulse(site, set_at) => self.pulse(site, set_at),
        }
    }

    fn set_timer(&mut self, site: Site, meter: Meter) {
        self.starvation.meters.insert(site, meter);
        let pulse = Step::Pulse(site, self.queue.now());
        self.queue.put(meter.step().as_micros() as Micros, Event::Starvation(pulse));
    }

    fn pulse(&mut self, site: Site, set_at: Micros) {
        if let Site::Server(id) = site
            && let Some(until) = self.paused_until(id)
        {
            return self.queue.put_at(until, Event::Starvation(Step::Pulse(site, set_at)));
        }
        let now = self.queue.now();
        let mut meter = self.starvation.meters.remove(&site).expect("each timer has a meter");
        meter.record(meter.step(), Duration::from_micros(now - set_at));
        if site == Site::Meta {
            self.meta.core.pulse(meter.shortage(), now / MS);
        }
        if self.starvation.starves(site) || meter.shortage() != CpuShortage::None {
            self.set_timer(site, meter);
        }
    }

    fn stop_briefly(&mut self, site: Site) {
        let Some(&longest) = self.starvation.stops.get(&site) else { return };
        let until = self.queue.now() + self.random.within(longest / 4..longest);
        match site {
            Site::Server(id) | Site::Bulk(id) => {
                self.servers.get_mut(&id).expect("known").pause(until);
            }
            Site::Client(client) => {
                self.machines.pause(client);
                self.queue.put_at(until, Event::Starvation(Step::ResumeClient(client)));
            }
            Site::Meta => {
                self.starvation.leader_stopped_until = until;
                self.starvation.backlog = self.random.within(0..longest);
            }
        }
        let run = self.random.within(RUN);
        self.queue.put_at(until + run, Event::Starvation(Step::Stop(site)));
    }
}
