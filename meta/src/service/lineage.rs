//! Refuses a stale or duplicated chunkserver directory, and any chunkserver if this node predates a restore.

use std::time::Duration;

use tidewater_proto::{ids::ServerId, lineage::REVISION_LAG_MAX, reason::Reason};

use crate::{
    consensus::{Consensus, Failure, Reply},
    fleet::Millis,
    health::lineage::{DirectoryVerdict, Inquiry},
    reports::Fleet,
    state::{command::RegisterServer, outcome::Rejected},
};

/// Time to wait for a verdict. It is below the chunkserver's timeout per attempt.
const WAIT: Millis = 750;
const POLL: Duration = Duration::from_millis(20);

/// A guard that blocks other registrations of a server, so that two copies of its data directory cannot both be admitted.
pub(super) struct Admitted<'a>(&'a Fleet, ServerId);

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        self.0.registrations().committing.remove(&self.1);
    }
}

/// Fails if the caller has worked with restored metadata that replaces this node's. The caller then tries another node.
pub(super) fn check_not_superseded(consensus: &Consensus, known_revision: u64) -> Reply<()> {
    if known_revision.saturating_sub(consensus.view().revision().0) > REVISION_LAG_MAX {
        return Err(Failure::Superseded);
    }
    Ok(())
}

/// Checks the directory of a registering server, which has recorded `runs`.
pub(super) async fn admit<'a>(
    consensus: &Consensus,
    fleet: &'a Fleet,
    term: u64,
    new: &RegisterServer,
    runs: &[u64],
) -> Reply<Option<Admitted<'a>>> {
    let asked = consensus.now();
    let mut inquiry = Inquiry::new(asked);
    loop {
        {
            let view = consensus.view();
            let now = consensus.now();
            let state = &view.state;
            let row = state.index.stores.get(&new.store).and_then(|id| state.servers.get(id));
            // Skip the check during a restore, because the run id in the backup may be out of date.
            let Some(row) = row.filter(|_| state.restoring().is_none()) else { return Ok(None) };
            let verdict = {
                // Silence from before this term, or during a stall of this process, proves nothing.
                let detector = &mut fleet.overview().detector;
                detector.lead(term, now);
                detector.heartbeats.tick(now);
                inquiry.judge(row, (new, runs), detector, now)
            };
            let server = row.id;
            let registered = &row.topology.host;
            let why = match verdict {
                DirectoryVerdict::Current if fleet.registrations().committing.insert(server) => {
                    if row.run != new.run {
                        fleet.registrations().forget(server);
                    }
                    return Ok(Some(Admitted(fleet, server)));
                }
                DirectoryVerdict::Current | DirectoryVerdict::Undecided => None,
                DirectoryVerdict::Stale => Some((
                    Reason::StaleDirectory,
                    format!(
                        "{server} has since run from another copy of it, on host {registered:?}"
                    ),
                )),
                DirectoryVerdict::Duplicate => Some((
                    Reason::DuplicateDirectory,
                    format!("another copy of it is running as {server} on host {registered:?}"),
                )),
            };
            if let Some((reason, why)) = why {
                let host = &new.topology.host;
                let address = new.control;
                let finding = format!("refused the directory on host {host:?} at {address}: {why}");
                fleet.registrations().refuse(server, now, finding);
                let message = format!("stale or duplicate data directory: {why}");
                return Err(Rejected::conflict(message).because(reason).into());
            }
        }
        if consensus.now() >= asked + WAIT {
            return Err(Failure::Waiting {
                what: "the server's previous run to end",
                limit_ms: WAIT,
            });
        }
        tokio::time::sleep(POLL).await;
    }
}
