//! Checks of chunkservers, segments and a restore.

use std::collections::BTreeSet;

use super::Findings;
use crate::{
    ids::{ServerId, VolumeId},
    record::SegmentRecord,
    rpc,
    units::counted,
};

impl Findings {
    /// Checks a chunkserver. `volumes` are affected if it is full.
    pub fn check_server(&mut self, server: &rpc::Server, volumes: &[VolumeId]) {
        let id = ServerId(server.address.as_ref().map_or(0, |address| address.server));
        let mut add = |code, volumes: &[VolumeId], message: &str| {
            self.add(code, volumes, || (id.to_string(), message.to_owned()));
        };
        if !server.alive {
            add(
                "NODE_DOWN",
                &[],
                "the server is not sending heartbeats; it has stopped, or cannot reach the meta nodes",
            );
        }
        if server.slow {
            let message =
                "the server is much slower than its peers; its work moves to other servers";
            add("NODE_SLOW", &[], message);
        }
        if server.low_on_space {
            let message = "the server is low on space; writes that need a new chunk on it fail";
            add("NODE_FULL", volumes, message);
        }
        for device in server.devices.iter().filter(|device| device.failed) {
            let message = "the device has failed and is out of service";
            self.add("DEVICE_FAILED", &[], || (format!("{id}/{}", device.name), message.into()));
        }
    }

    /// Checks a segment of the volume called `name`, which is `None` if the volume is in the trash.
    pub fn check_segment(
        &mut self,
        record: &SegmentRecord,
        name: Option<&str>,
        down: &BTreeSet<ServerId>,
    ) {
        self.check_changed_segment(record, name, down, false);
    }

    /// Like [`check_segment`](Self::check_segment). If the record `is_recent`, a primary that is up and is making the
    /// first attempt to activate is no finding, because every placement, handover and promotion passes through that.
    pub fn check_changed_segment(
        &mut self,
        record: &SegmentRecord,
        name: Option<&str>,
        down: &BTreeSet<ServerId>,
        is_recent: bool,
    ) {
        let volume = record.segment.volume;
        let index = record.segment.index;
        let mut add = |code, message: &dyn Fn() -> String| {
            self.add(code, &[volume], || match name {
                Some(name) => (format!("{name}#{index}"), message()),
                // The name of a trashed volume may have been reused.
                None => (
                    format!("{volume}#{index}"),
                    format!("{}; its volume is in the trash", message()),
                ),
            });
        };
        let is_activating = is_recent
            && record.epoch.0 <= record.active.map_or(0, |(epoch, _)| epoch.0).saturating_add(1)
            && !down.contains(&record.primary_member().server);
        let primary = record.primary_member().server;
        if record.is_forced() && down.contains(&primary) && !record.former.is_empty() {
            add("SEGMENT_INACTIVE", &|| {
                format!(
                    "the segment was forced onto {primary}, which is down; starting {primary} deletes the other \
                     replicas, unless `tidewater segment force --keep` first chooses one of them"
                )
            });
        } else if let Some(server) = record.awaited(|server| down.contains(&server)) {
            add("SEGMENT_INACTIVE", &|| {
                format!("{server} is down and holds a required replica; I/O is blocked")
            });
        } else if !record.is_served() && !is_activating {
            let epoch = record.epoch.0;
            add("SEGMENT_INACTIVE", &|| {
                format!("no primary has activated epoch {epoch}; I/O is blocked")
            });
        } else if record.is_recovering() {
            add("SEGMENT_INACTIVE", &|| {
                format!(
                    "only {primary} has a usable replica; I/O waits until another server has one"
                )
            });
        }
        for former in &record.former {
            if record.recovery.absent(former.replica).is_some_and(|absent| absent.diverged) {
                add("REPLICA_DIVERGED", &|| {
                    format!(
                        "{} has committed writes that the replica set lost when it recovered from another member; \
                         choose a side with `tidewater segment force`",
                        former.server
                    )
                });
            }
        }
        let members = record.members.len();
        let replicas = usize::from(record.replicas);
        if members < replicas {
            add("SEGMENT_DEGRADED", &|| format!("{members} of {replicas} replicas"));
        }
        for base in record.coding.bases.iter().filter(|base| base.is_built()) {
            let fragments = base.fragments.iter();
            let intact = fragments.filter(|f| !f.damaged && !down.contains(&f.server)).count();
            let id = base.id;
            let width = base.scheme.width();
            let data = usize::from(base.scheme.data);
            if intact < width {
                add(if intact < data { "BASE_UNREADABLE" } else { "BASE_DEGRADED" }, &|| {
                    format!(
                        "{intact} of {width} fragments of coded base {id} are intact; reads need {data}"
                    )
                });
            }
        }
    }

    /// Reports a restore, which blocks `volumes`. Segments cannot be checked until it ends.
    pub fn add_restore(&mut self, reported: usize, servers: u32, volumes: &[VolumeId]) {
        let message = format!(
            "{reported} of {} have reported their replicas; I/O is blocked",
            counted(servers, "chunkserver")
        );
        self.add("CLUSTER_RESTORING", volumes, || ("cluster".to_owned(), message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn codes(findings: Findings) -> Vec<String> {
        findings.into_groups().into_iter().map(|group| group.code).collect()
    }

    fn of_segment(members: u64, active_epoch: Option<u64>, down: &[u64]) -> Vec<String> {
        of_changed_segment(members, active_epoch, down, false)
    }

    fn of_changed_segment(
        members: u64,
        active_epoch: Option<u64>,
        down: &[u64],
        is_recent: bool,
    ) -> Vec<String> {
        let member = |id| rpc::Member { replica: id, server: id, fresh: false };
        let segment = rpc::Segment {
            volume: 1,
            epoch: 5,
            replicas: 3,
            floor: 2,
            primary: 1,
            members: (1..=members).map(member).collect(),
            active_epoch,
            active_token: active_epoch.map(|_| 0),
            ..rpc::Segment::default()
        };
        let record = (&segment).try_into().expect("valid");
        let mut findings = Findings::default();
        let down = down.iter().copied().map(ServerId).collect();
        findings.check_changed_segment(&record, Some("v"), &down, is_recent);
        codes(findings)
    }

    #[test]
    fn missing_replicas_warn_and_blocked_io_is_an_error() {
        let both = ["SEGMENT_INACTIVE", "SEGMENT_DEGRADED"];
        assert_eq!(of_segment(3, Some(5), &[]), [""; 0]);
        assert_eq!(of_segment(2, Some(5), &[]), ["SEGMENT_DEGRADED"]);
        assert_eq!(of_segment(3, Some(4), &[]), ["SEGMENT_INACTIVE"]);
        assert_eq!(of_segment(2, None, &[]), both);
        assert_eq!(of_segment(3, Some(5), &[3]), [""; 0], "one failure is tolerated");
        assert_eq!(of_segment(2, Some(5), &[2]), both, "two failures in turn");
        assert_eq!(of_segment(3, Some(5), &[1, 2, 3]), ["SEGMENT_INACTIVE"], "all at once");
    }

    #[test]
    fn only_the_first_attempt_of_a_live_primary_has_a_grace_period() {
        let of = |active_epoch, down| of_changed_segment(3, Some(active_epoch), down, true);
        assert_eq!(of(4, &[]), [""; 0]);
        assert_eq!(of(3, &[]), ["SEGMENT_INACTIVE"], "an earlier attempt failed");
        assert_eq!(of(4, &[1]), ["SEGMENT_INACTIVE"], "the primary is down");
        assert_eq!(of(4, &[2, 3]), ["SEGMENT_INACTIVE"], "too few members are up");
    }

    #[test]
    fn silent_or_full_server_and_failed_device_are_findings() {
        let device = rpc::Device { name: "d0".into(), failed: true, ..Default::default() };
        let server =
            rpc::Server { low_on_space: true, devices: vec![device], ..Default::default() };
        let mut findings = Findings::default();
        findings.check_server(&server, &[VolumeId(1)]);
        assert_eq!(findings.severity_of(VolumeId(1)), rpc::Severity::Error);
        assert_eq!(codes(findings), ["NODE_FULL", "DEVICE_FAILED", "NODE_DOWN"]);
    }
}
