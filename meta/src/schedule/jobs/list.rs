#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Derives the unfinished jobs. The cost follows their size, not that of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    erasure::{BaseState, Order},
    geometry::CHUNK_BYTES,
    ids::{ServerId, VolumeId},
    record::SegmentRecord,
    units::counted,
};

use super::{
    Job, JobId, Sources, Status,
    space::{self, Growth},
};
use crate::{
    schedule::{
        erasure::{placement::Pool, status},
        rebalance, roster,
    },
    state::{
        job::{JobRow, JobSize, Task},
        live::LiveRow,
        migration::{MigrationRow, Phase, member_on},
        rows::ServerRow,
        snapshot::SnapshotKey,
    },
};

impl Job {
    fn new(id: JobId, subject: String, remaining: u64, unit: &'static str) -> Self {
        Self {
            id,
            subject,
            volume: None,
            status: Status::Running,
            remaining,
            total: remaining,
            unit,
            detail: String::new(),
            obstacle: None,
            is_waiting: false,
            reserved: Growth::new(),
            started_ms: None,
        }
    }
}

impl Sources<'_> {
    /// All unfinished jobs, by id.
    pub(crate) fn jobs(&self) -> Vec<Job> {
        let state = self.state;
        let rows = state.jobs.rows.iter().filter(|&(volume, row)| {
            !state.is_abandoned(row) && !state.snapshots.rollbacks.contains(volume)
        });
        let describe = |(&volume, row)| match state.jobs.unverified_rollback(volume) {
            Some(id) => self.unverified_rollback(SnapshotKey { volume, id }),
            None => Some(self.client_job(volume, row)),
        };
        let mut jobs: Vec<_> = rows.filter_map(describe).collect();
        jobs.extend(state.snapshots.rollbacks.iter().filter_map(|(&id, _)| self.rollback(id)));
        jobs.extend(state.live_restores().map(|(volume, row)| self.live_restore(volume, row)));
        jobs.extend(self.coding_jobs());
        jobs.extend(state.migrations.running.iter().map(|(_, row)| self.migration(row)));
        jobs.extend(self.device_drains());
        jobs.extend(self.rebuild());
        // A drain may use any server, so it takes the space that the other jobs leave.
        for (_, row) in state.servers.iter().filter(|(_, row)| row.draining) {
            jobs.extend(self.drain(row, &space::reserved(&jobs)));
        }
        jobs.sort_by(|a, b| a.id.cmp(&b.id));
        jobs
    }

    fn of_volume(&self, id: JobId, volume: VolumeId, remaining: u64, unit: &'static str) -> Job {
        let name = self.state.volumes.get(&volume).map(|row| row.name.clone());
        Job { volume: Some(volume), ..Job::new(id, name.unwrap_or_default(), remaining, unit) }
    }

    fn client_job(&self, volume: VolumeId, row: &JobRow) -> Job {
        let (id, detail) = match &row.task {
            &Task::PrepareRollback { snapshot: id, .. } => {
                let label = self.state.snapshot_label(SnapshotKey { volume, id });
                (JobId::Rollback(volume), format!("preparing to roll back to {label}"))
            }
            Task::Rollback { .. } => (JobId::Rollback(volume), String::new()),
            Task::UpdateStandby => (JobId::Standby(volume), String::new()),
            Task::Flatten => (JobId::Flatten(volume), String::new()),
            Task::Import { name, .. } => (JobId::Restore(volume), format!("to become {name:?}")),
        };
        let total = row.plan.total_bytes;
        let remaining = total.saturating_sub(row.done_bytes);
        // A prepared rollback only reads, so its progress fills nothing.
        let is_filling = !matches!(row.task, Task::PrepareRollback { .. });
        let left = |bytes| if is_filling { space::scale(bytes, remaining, total) } else { bytes };
        let reserved = row.plan.growth.iter().map(|&(id, bytes)| (id, left(bytes))).collect();
        Job {
            total,
            detail,
            obstacle: self.unfit_server(&reserved),
            reserved,
            // An import of unknown size, as from a pipe, has no progress to judge. A standby waits for its group.
            is_waiting: total == 0 && matches!(row.task, Task::Import { .. })
                || remaining == 0 && row.task == Task::UpdateStandby,
            started_ms: Some(row.started_ms),
            ..self.of_volume(id, volume, remaining, "bytes")
        }
    }

    fn live_restore(&self, volume: VolumeId, row: &LiveRow) -> Job {
        let JobSize { total_bytes: total, ref growth } = row.plan;
        let remaining = total.saturating_sub(row.done_bytes);
        let left = |&(server, bytes)| (server, space::scale(bytes, remaining, total));
        let reserved = growth.iter().map(left).collect();
        let status = match row.session {
            Some(session) if self.state.attachments.contains(&session) => Status::Running,
            Some(_) => Status::Interrupted,
            None => Status::Paused,
        };
        Job {
            status,
            total,
            detail: format!("live, from {}", row.label()),
            // `RESTORE_STALLED` reports a lack of progress, because cancelling this job would not help.
            is_waiting: true,
            reserved,
            started_ms: Some(row.started_ms),
            ..self.of_volume(JobId::Restore(volume), volume, remaining, "bytes")
        }
    }

    fn unverified_rollback(&self, target: SnapshotKey) -> Option<Job> {
        let volume = target.volume;
        self.state.volumes.get(&volume).filter(|row| row.trashed.is_none())?;
        let label = self.state.snapshot_label(target);
        Some(Job {
            status: Status::Interrupted,
            detail: format!("to {label}; it may have finished after the metadata backup"),
            ..self.of_volume(JobId::Rollback(volume), volume, 0, "bytes")
        })
    }

    /// A rollback that holds its volume's lock. One that an older client began has no job row.
    fn rollback(&self, volume: VolumeId) -> Option<Job> {
        let state = self.state;
        state.volumes.get(&volume).filter(|row| row.trashed.is_none())?;
        let lock = state.snapshots.rollbacks.get(&volume)?;
        let job = match state.jobs.rows.get(&volume) {
            Some(row) => self.client_job(volume, row),
            None => Job {
                is_waiting: true,
                ..self.of_volume(JobId::Rollback(volume), volume, 0, "bytes")
            },
        };
        let is_undoing = state.jobs.undo(volume) == Some(lock.snapshot);
        let status = match (state.attachments.contains(&lock.session), is_undoing) {
            (false, _) => Status::Interrupted,
            (true, true) => Status::Cancelling,
            (true, false) => Status::Running,
        };
        let label = state.snapshot_label(SnapshotKey { volume, id: lock.snapshot });
        // A client reports once per second, and each attempt counts from zero.
        let caution =
            if status == Status::Interrupted { "; any part may have been overwritten" } else { "" };
        Some(Job { status, detail: format!("to {label}{caution}"), ..job })
    }

    fn coding_jobs(&self) -> Vec<Job> {
        let mut ordered = BTreeMap::<_, Vec<&SegmentRecord>>::new();
        for record in self.state.index.erasure.ordered.iter().filter_map(|&s| self.state.segment(s))
        {
            let volume = record.segment.volume;
            let id = match record.coding.order {
                Some(Order::Encode { .. }) => JobId::Encode(volume),
                // The planner keeps its order on a segment that has finished thawing.
                Some(Order::Thaw) if !record.coding.bases.is_empty() => JobId::Thaw(volume),
                Some(Order::Thaw) | None => continue,
            };
            ordered.entry(id).or_default().push(record);
        }
        let job = |(id, records): (JobId, Vec<&SegmentRecord>)| {
            let job = if matches!(id, JobId::Encode(_)) {
                self.encode(id, &records)
            } else {
                self.thaw(id, &records)
            };
            let obstacle = job.obstacle.clone().or_else(|| self.unavailable_segment(&records));
            Job { obstacle, ..job }
        };
        ordered.into_iter().map(job).collect()
    }

    fn encode(&self, id: JobId, records: &[&SegmentRecord]) -> Job {
        let state = self.state;
        let volume = records[0].segment.volume;
        let row = state.volumes.get(&volume);
        let chunks = row.map_or(0, |row| status::largest_base(state, self.sizes, row));
        let bases = records.iter().flat_map(|record| &record.coding.bases);
        let mut reserved = Growth::new();
        for base in bases.filter(|base| base.state == BaseState::Building) {
            let bytes = u64::from(base.scheme.stripes(chunks)) * CHUNK_BYTES;
            space::add(&mut reserved, base.fragments.iter().map(|f| (f.server, bytes)));
        }
        let pool = Pool::idle(state, &roster::candidates(state, self.overview, self.now));
        let policy = state.erasure.policies.get(&volume);
        Job {
            total: state.index.placed(volume).into(),
            detail: policy.map(|policy| format!("as {}", policy.scheme)).unwrap_or_default(),
            obstacle: row.and_then(|row| status::blocked(state, self.sizes, &pool, row)),
            reserved,
            ..self.of_volume(id, volume, records.len() as u64, "segments")
        }
    }

    fn thaw(&self, id: JobId, records: &[&SegmentRecord]) -> Job {
        let chunks: u64 = records.iter().map(|record| self.coded_chunks(record)).sum();
        let reserved = self.thaw_growth(records.iter().copied());
        Job {
            detail: format!("fragments remain in {}", counted(records.len(), "segment")),
            obstacle: self.unfit_server(&reserved),
            reserved,
            ..self.of_volume(id, records[0].segment.volume, chunks * CHUNK_BYTES, "bytes")
        }
    }

    fn migration(&self, row: &MigrationRow) -> Job {
        let volume = row.spec.volume;
        let (done, total) = self.state.migration_steps(volume);
        let mut uncopied = Growth::new();
        for (record, intent) in self.state.moves_of(volume) {
            let missing = intent.incoming().filter(|&server| member_on(record, server).is_none());
            space::add(&mut uncopied, missing.map(|server| (server, intent.bytes)));
        }
        let remaining = uncopied.values().sum::<u64>().min(row.bytes);
        let reserved = if row.phase.can_roll_back() { uncopied } else { Growth::new() };
        let status = match row.phase {
            _ if row.paused => Status::Paused,
            Phase::RollingBack => Status::Cancelling,
            _ => Status::Running,
        };
        let reason = row.spec.reason.name();
        let phase = row.phase.name();
        Job {
            status,
            total: row.bytes,
            // The steps show the progress of the phases that copy nothing.
            detail: format!("{reason}, {phase}, {done} of {total} steps done"),
            obstacle: self.unfit_server(&reserved),
            is_waiting: row.phase == Phase::Probation,
            reserved,
            started_ms: row.entered_ms(Phase::Planned),
            ..self.of_volume(JobId::Migration(row.id), volume, remaining, "bytes")
        }
    }

    /// One job stands for all missing replicas, because the loss of a server can affect every volume.
    fn rebuild(&self) -> Option<Job> {
        let mut missing = 0;
        let mut copying = 0;
        let mut volumes = BTreeSet::new();
        for record in self.state.index.unsettled.iter().filter_map(|&id| self.state.segment(id)) {
            let lacking = usize::from(record.replicas).saturating_sub(record.members.len());
            if lacking > 0 {
                missing += lacking;
                copying +=
                    record.joining().filter(|new| !self.is_down(new.server)).count().min(lacking);
                volumes.insert(record.segment.volume);
            }
        }
        if missing == 0 {
            return None;
        }
        let (status, activity) = match copying {
            0 => (Status::Waiting, "waiting for a server to return, or for a spare".to_owned()),
            _ => (Status::Running, format!("copying {}", counted(copying, "replica"))),
        };
        Some(Job {
            status,
            detail: format!("{} degraded; {activity}", counted(volumes.len(), "volume")),
            // `REPAIR_BLOCKED` reports a lack of progress, because this job cannot be cancelled.
            is_waiting: true,
            ..Job::new(JobId::Rebuild, "cluster".to_owned(), missing as u64, "replicas")
        })
    }

    fn device_drains(&self) -> Vec<Job> {
        let mut jobs = Vec::new();
        for (&server, names) in self.state.policies.tiering.drains.iter() {
            let row = self.state.servers.get(&server);
            let devices = row.into_iter().flat_map(|row| roster::devices(row, self.overview));
            for device in
                devices.filter(|d| names.contains(&d.name) && d.used_bytes > 0 && !d.failed)
            {
                let id = JobId::DeviceDrain(server, device.name.clone());
                let reserved = Growth::from([(server, device.used_bytes)]);
                let lacks_space = roster::drain_obstacle(
                    self.state,
                    &self.overview.detector,
                    server,
                    &device.name,
                );
                jobs.push(Job {
                    obstacle: self.unfit_server(&reserved).or(lacks_space),
                    reserved,
                    ..Job::new(id, format!("{server}/{}", device.name), device.used_bytes, "bytes")
                });
            }
        }
        jobs
    }

    fn drain(&self, row: &ServerRow, others: &Growth) -> Option<Job> {
        let state = self.state;
        let server = row.id;
        let remaining = state.index.load(server).copies + state.index.erasure.count(server).all;
        if remaining == 0 {
            return None;
        }
        let candidates = roster::spares(state, self.overview, self.now);
        let mut blocked = rebalance::blocked_drains(state, &candidates, self.sizes);
        blocked.extend(status::blocked_drains(state, &candidates));
        let subject = server.to_string();
        let obstacle = blocked.into_iter().find(|(of, _)| *of == subject).map(|(_, why)| why);
        let obstacle = obstacle.or_else(|| state.migration_keeping(server));
        let reserved = self.drain_demand(row, others).growth;
        Some(Job {
            obstacle,
            reserved,
            ..Job::new(JobId::Drain(server), subject, remaining.into(), "replicas")
        })
    }

    fn is_down(&self, server: ServerId) -> bool {
        self.overview.detector.judge(server, self.now).is_dead()
    }

    /// A server that cannot take the data that a job has for it.
    fn unfit_server(&self, growth: &Growth) -> Option<String> {
        growth.iter().filter(|&(_, &bytes)| bytes > 0).find_map(|(&server, _)| {
            let is_low = self.overview.detector.beat(server).is_some_and(|beat| beat.low);
            if self.is_down(server) {
                Some(format!("{server} is down"))
            } else {
                is_low.then(|| format!("{server} is out of space"))
            }
        })
    }

    fn unavailable_segment(&self, records: &[&SegmentRecord]) -> Option<String> {
        records.iter().find_map(|record| {
            let mut bases = record.coding.bases.iter().filter(|base| base.is_built());
            let is_unreadable = bases.any(|base| {
                status::intact(base, |server| !self.is_down(server)) < base.scheme.data.into()
            });
            let index = record.segment.index;
            if is_unreadable {
                Some(format!("segment {index} has too few fragments to be read"))
            } else if !record.is_served() || self.is_down(record.primary_member().server) {
                Some(format!("segment {index} has no active primary"))
            } else {
                let absent = record.former.iter().find(|former| self.is_down(former.server));
                absent.map(|former| format!("segment {index} waits for {}", former.server))
            }
        })
    }
}
