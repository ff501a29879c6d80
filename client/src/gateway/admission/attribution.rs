//! Attributes each export's attachment to the virtual machine that uses it, and profiles that machine's process.
//!
//! The gateway attaches under its own names, so fencing and take-over do not depend on this module, and its failures
//! affect only reports.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::{Rc, Weak},
    time::Duration,
};

use futures::future::join_all;
use tidewater_proto::{ids::SessionId, rpc, tls};
use tokio::{
    sync::{Notify, oneshot},
    time::{Instant, timeout},
};

use super::access::Access;
use crate::{Cluster, gateway::exports::ExportHandle, profile::Profiler};

/// Keeps a client from naming itself after a program that is not a virtual machine.
pub(super) const PREFIX: &str = "vm/";
const INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a disk keeps its name without a connection, so that a reconnection changes nothing.
const LINGER: Duration = Duration::from_secs(3);
/// How long a handshake waits so that its first requests already count for the virtual machine.
const HANDSHAKE_DELAY_MAX: Duration = Duration::from_millis(500);
/// Pause after the leader has refused an attribution.
const REFUSAL_PAUSE: Duration = Duration::from_secs(30);

/// The virtual machine behind one connection. It counts as connected until this is dropped.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct VirtualMachine {
    program: String,
    pid: i32,
}

/// A connection that the background task has not seen yet.
struct NewConnection {
    export: Weak<ExportHandle>,
    machine: Weak<VirtualMachine>,
    /// Dropped once the attribution has been attempted.
    _handshake: oneshot::Sender<()>,
}

pub(super) struct Attribution {
    /// Only the exports of this program are attributed.
    placeholder: String,
    pending: RefCell<Vec<NewConnection>>,
    changed: Notify,
}

/// An export that a virtual machine has used.
struct Disk {
    export: Weak<ExportHandle>,
    machines: Vec<Weak<VirtualMachine>>,
    last_used: Instant,
    /// The attribution that the cluster has confirmed. `None` if it is unknown.
    confirmed: Option<(SessionId, Option<String>)>,
    refused_at: Option<Instant>,
}

/// Whether the gateway's certificate, which may be replaced at any time, grants `program`.
fn is_granted(program: &str) -> bool {
    tls::current().is_ok_and(|tls| tls.is_none_or(|tls| tls.identity().may_act_as(program)))
}

impl Attribution {
    pub(super) fn new(placeholder: String) -> Self {
        Self { placeholder, pending: RefCell::default(), changed: Notify::new() }
    }

    /// Records that the virtual machine `name` has connected to `export`.
    pub(super) async fn register(
        &self,
        export: &Rc<ExportHandle>,
        access: &Access,
        name: &str,
        pid: i32,
    ) -> Option<Rc<VirtualMachine>> {
        let program = format!("{PREFIX}{name}");
        if export.config.program != self.placeholder {
            return None;
        }
        if !is_granted(&program) || !access.may_act_as(&program) {
            tracing::warn!(
                program,
                "cannot name a virtual machine: a program's certificate needs --program '{PREFIX}*'"
            );
            return None;
        }
        let machine = Rc::new(VirtualMachine { program, pid });
        let (handshake, attempted) = oneshot::channel();
        self.pending.borrow_mut().push(NewConnection {
            export: Rc::downgrade(export),
            machine: Rc::downgrade(&machine),
            _handshake: handshake,
        });
        self.changed.notify_one();
        timeout(HANDSHAKE_DELAY_MAX, attempted).await.ok();
        Some(machine)
    }

    /// Keeps the attributions and the profilers in line with the connections.
    pub(super) async fn follow(self: Rc<Self>, cluster: Cluster) {
        let mut disks = BTreeMap::new();
        let mut profilers = BTreeMap::<VirtualMachine, Option<Profiler>>::new();
        loop {
            timeout(INTERVAL, self.changed.notified()).await.ok();
            let pending = self.pending.take();
            for NewConnection { export, machine, .. } in &pending {
                let disk = disks.entry(export.as_ptr()).or_insert_with(|| Disk {
                    export: Weak::clone(export),
                    machines: Vec::new(),
                    last_used: Instant::now(),
                    confirmed: None,
                    refused_at: None,
                });
                disk.machines.push(Weak::clone(machine));
            }
            disks.retain(|_, disk| disk.export.strong_count() > 0);
            join_all(disks.values_mut().map(|disk| disk.update(&cluster))).await;
            let running: BTreeSet<_> = disks.values().flat_map(Disk::connected).collect();
            profilers.retain(|machine, _| running.contains(machine));
            for machine in running {
                let start = |machine: &VirtualMachine| {
                    cluster.profile_guest(machine.program.clone(), machine.pid)
                };
                profilers.entry(machine).or_insert_with_key(start);
            }
        }
    }
}

impl Disk {
    fn connected(&self) -> impl Iterator<Item = VirtualMachine> {
        self.machines.iter().filter_map(Weak::upgrade).map(Rc::unwrap_or_clone)
    }

    async fn update(&mut self, cluster: &Cluster) {
        self.machines.retain(|machine| machine.strong_count() > 0);
        let mut programs: BTreeSet<_> = self.connected().map(|machine| machine.program).collect();
        if !programs.is_empty() {
            self.last_used = Instant::now();
        } else if self.last_used.elapsed() < LINGER {
            return;
        }
        // An attachment has only one program name, so a disk that several virtual machines share keeps the gateway's name.
        let program = programs.pop_first().filter(|name| programs.is_empty() && is_granted(name));
        let Some(export) = self.export.upgrade() else { return };
        let session = export.remote.call(|export| async move { export.device().session_id() });
        let Some(session) = session.await else { return };
        let wanted = Some((session, program.clone()));
        if self.confirmed == wanted
            || self.refused_at.is_some_and(|at| at.elapsed() < REFUSAL_PAUSE)
        {
            return;
        }
        self.confirmed = None;
        // Chunkservers refuse a name that is not granted, so requests carry only one that the leader has accepted.
        set_alias(&export, None).await;
        let alias = program.map(|program| (program, tidewater_proto::host_name::current()));
        let (program, instance) = alias.clone().unwrap_or_default();
        let request = rpc::AttributeRequest { session: session.0, program, instance };
        match cluster.attribute_attachment(request).await {
            Ok(_) => {
                set_alias(&export, alias).await;
                self.confirmed = wanted;
                self.refused_at = None;
            }
            Err(error) => {
                if !error.is_transient() && self.refused_at.replace(Instant::now()).is_none() {
                    let program = alias.as_ref().map(|(program, _)| program.as_str());
                    tracing::warn!(program, %error, "cannot name a virtual machine; will retry");
                }
            }
        }
    }
}

async fn set_alias(export: &ExportHandle, alias: Option<(String, String)>) {
    export.remote.call(|export| async move { export.device().set_alias(alias.as_ref()) }).await;
}
