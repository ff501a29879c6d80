//! The log positions with which meta compares an absent replica with the log that survived without it, and the damage
//! that keeps a set from returning to a replica (rule 11).

use std::sync::{Mutex, PoisonError};

use tidewater_proto::{
    ids::{ReplicaId, SegmentId, Sequence, ServerId},
    record::SegmentRecord,
    recovery::Absent,
    rpc,
};

use crate::shard::{Replicas, Shard};

/// Segments reported per shard (INV-BOUND). The others follow once meta has recorded these.
const REPORTED_MAX: usize = 128;

/// The latest reports, shared with the control loop.
#[derive(Debug, Default)]
pub(crate) struct LogReports(Mutex<Vec<rpc::LogReport>>);

impl LogReports {
    pub(crate) fn get(&self) -> Vec<rpc::LogReport> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Whether the comparison needs a report from `server` next. The primary reports first.
fn is_due(record: &SegmentRecord, absent: &Absent, server: ServerId) -> bool {
    if absent.discarded {
        return false;
    }
    if absent.surviving.is_none() {
        return record.primary_member().server == server;
    }
    !absent.diverged && record.copy_on(server).is_some_and(|own| own.replica == absent.replica)
}

/// The report that is due, or `None` while the primary is still activating or the absent replica is paused.
fn report(replicas: &Replicas, record: &SegmentRecord, absent: &Absent) -> Option<rpc::LogReport> {
    let (last, commit) = if absent.surviving.is_none() {
        (replicas.get(record.primary)?.surviving_log_end(absent.epoch)?, Sequence(0))
    } else if let Some(replica) = replicas.get(absent.replica) {
        // The replica has received the record, so its log no longer changes.
        (replica.last().sequence, replica.commit_point())
    } else if replicas.paused.contains(&absent.replica) {
        return None;
    } else {
        let damaged = replicas.lost.get(&absent.replica);
        let committed = damaged.map_or(Sequence(0), |damaged| damaged.last.sequence);
        (committed, committed)
    };
    Some(rpc::LogReport {
        volume: record.segment.volume.0,
        index: record.segment.index,
        replica: absent.replica.0,
        epoch: absent.epoch.0,
        last: last.0,
        commit: commit.0,
        is_damaged: false,
    })
}

fn damage_report(segment: SegmentId, replica: ReplicaId) -> rpc::LogReport {
    rpc::LogReport {
        volume: segment.volume.0,
        index: segment.index,
        replica: replica.0,
        is_damaged: true,
        ..rpc::LogReport::default()
    }
}

impl Shard {
    pub(in crate::shard) fn publish_log_reports(&mut self) {
        let server = self.local.server;
        let mut reports = Vec::new();
        let mut finished = Vec::new();
        for &segment in &self.replicas.comparing {
            if reports.len() >= REPORTED_MAX {
                break;
            }
            let mut is_finished = true;
            if let Some(record) = self.replicas.records.get(&segment) {
                for absent in record.recovery.absent.iter().filter(|a| is_due(record, a, server)) {
                    is_finished = false;
                    reports.extend(report(&self.replicas, record, absent));
                }
                let own = record.copy_on(server).map(|own| own.replica);
                if let Some(own) = own.filter(|own| record.recovery.returnable.contains(own)) {
                    // The replica may become damaged at any time.
                    is_finished = false;
                    reports
                        .extend(self.has_lost(segment, own).then(|| damage_report(segment, own)));
                }
            }
            if is_finished {
                finished.push(segment);
            }
        }
        // A later record adds the segment to `comparing` again, in case this server has to report then.
        for segment in finished {
            self.replicas.comparing.remove(&segment);
        }
        *self.local.counters.logs.0.lock().unwrap_or_else(PoisonError::into_inner) = reports;
    }

    /// Returns this shard's reports about absent replicas. The simulator puts them in its heartbeats.
    pub fn log_reports(&self) -> Vec<rpc::LogReport> {
        self.local.counters.logs.get()
    }
}
