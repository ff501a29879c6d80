//! Validating conversions between gRPC messages and domain types.

use std::net::SocketAddr;

use crate::{
    erasure::Coding,
    ids::{
        Epoch, Position, ReplicaId, Revision, RunId, SegmentId, Sequence, ServerId, Token, VolumeId,
    },
    record::{CopyReport, Durability, Member, SegmentRecord, ServerAddress},
    rpc,
};

/// A control-plane message that no correct peer sends.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The primary is not among the members.
    #[error("segment {segment}: primary {primary} is not a member")]
    PrimaryNotMember {
        /// The affected segment.
        segment: SegmentId,
        /// The primary named in the record.
        primary: ReplicaId,
    },
    /// A replica report carries the record of a different segment.
    #[error("replica report for segment {segment} carries the record of {named}")]
    OtherSegment {
        /// The replica's segment.
        segment: SegmentId,
        /// The segment named in the record.
        named: SegmentId,
    },
    /// Part of an erasure-coding message is out of range.
    #[error("erasure coding: invalid {what}")]
    Coding {
        /// The invalid part.
        what: &'static str,
    },
    /// A server address is not a valid `IP:PORT`.
    #[error("server {server}: bad address {address:?}")]
    Address {
        /// The server that the address belongs to.
        server: ServerId,
        /// The invalid address.
        address: String,
    },
    /// A server must have at least one shard.
    #[error("server {server} has no shards")]
    NoShards {
        /// The server without shards.
        server: ServerId,
    },
}

impl rpc::Hello {
    /// Adds `bytes` of padding, which the shard returns. The handshake then tests the path for large packets.
    #[must_use]
    pub fn padded(self, bytes: usize) -> Self {
        Self { padding: vec![0; bytes].into(), ..self }
    }
}

impl rpc::Welcome {
    /// Returns whether the sender is the zero-based `shard` of `server`. An unspecified shard matches any.
    pub fn is_from(&self, server: ServerId, shard: usize) -> bool {
        self.server == server.0 && [0, shard as u32 + 1].contains(&self.shard)
    }
}

impl From<&Member> for rpc::Member {
    fn from(m: &Member) -> Self {
        Self { replica: m.replica.0, server: m.server.0, fresh: m.fresh }
    }
}

impl From<&rpc::Member> for Member {
    fn from(m: &rpc::Member) -> Self {
        Self { replica: ReplicaId(m.replica), server: ServerId(m.server), fresh: m.fresh }
    }
}

impl From<Durability> for rpc::Durability {
    fn from(d: Durability) -> Self {
        match d {
            Durability::Sync => Self::Sync,
            Durability::Flush => Self::Flush,
        }
    }
}

impl From<rpc::Durability> for Durability {
    fn from(d: rpc::Durability) -> Self {
        match d {
            rpc::Durability::Sync => Self::Sync,
            rpc::Durability::Flush => Self::Flush,
        }
    }
}

impl From<&SegmentRecord> for rpc::Segment {
    fn from(r: &SegmentRecord) -> Self {
        let all = |members: &[Member]| members.iter().map(Into::into).collect();
        Self {
            volume: r.segment.volume.0,
            index: r.segment.index,
            revision: r.revision.0,
            epoch: r.epoch.0,
            token: r.token.0,
            primary: r.primary.0,
            primary_run: r.primary_run.0,
            members: all(&r.members),
            learners: all(&r.learners),
            aside: r.aside.iter().map(|replica| replica.0).collect(),
            former: all(&r.former),
            retired: all(&r.retired),
            floor: r.floor.into(),
            replicas: r.replicas.into(),
            durability: rpc::Durability::from(r.durability).into(),
            active_epoch: r.active.map(|(epoch, _)| epoch.0),
            active_token: r.active.map(|(_, token)| token.0),
            snapshots: (!r.snapshots.is_empty()).then(|| (&r.snapshots).into()),
            coding: (!r.coding.is_empty()).then(|| (&r.coding).into()),
            recovery: (!r.recovery.is_empty()).then(|| (&r.recovery).into()),
        }
    }
}

impl TryFrom<&rpc::Segment> for SegmentRecord {
    type Error = Malformed;

    fn try_from(r: &rpc::Segment) -> Result<Self, Malformed> {
        let all = |members: &[rpc::Member]| members.iter().map(Member::from).collect();
        let segment = SegmentId { volume: VolumeId(r.volume), index: r.index };
        let record = Self {
            segment,
            revision: Revision(r.revision),
            epoch: Epoch(r.epoch),
            token: Token(r.token),
            primary: ReplicaId(r.primary),
            primary_run: RunId(r.primary_run),
            members: all(&r.members),
            learners: all(&r.learners),
            aside: r.aside.iter().copied().map(ReplicaId).collect(),
            former: all(&r.former),
            retired: all(&r.retired),
            floor: r.floor.min(255) as u8,
            replicas: r.replicas.min(255) as u8,
            durability: r.durability().into(),
            active: r.active_epoch.map(Epoch).zip(r.active_token.map(Token)),
            snapshots: r.snapshots.as_ref().map(Into::into).unwrap_or_default(),
            coding: r.coding.as_ref().map(Coding::try_from).transpose()?.unwrap_or_default(),
            recovery: r.recovery.as_ref().map(Into::into).unwrap_or_default(),
        };
        if record.member(record.primary).is_none() {
            return Err(Malformed::PrimaryNotMember { segment, primary: record.primary });
        }
        Ok(record)
    }
}

impl From<&CopyReport> for rpc::ReportedCopy {
    fn from(c: &CopyReport) -> Self {
        Self {
            volume: c.segment.volume.0,
            index: c.segment.index,
            replica: c.replica.0,
            epoch: c.epoch.0,
            token: c.token.0,
            last_epoch: c.last.epoch.0,
            last_sequence: c.last.sequence.0,
            copying: c.copying,
            record: c.record.as_ref().map(Into::into),
            lost: c.lost,
        }
    }
}

impl TryFrom<&rpc::ReportedCopy> for CopyReport {
    type Error = Malformed;

    fn try_from(c: &rpc::ReportedCopy) -> Result<Self, Malformed> {
        let segment = SegmentId { volume: VolumeId(c.volume), index: c.index };
        let record: Option<SegmentRecord> = c.record.as_ref().map(TryInto::try_into).transpose()?;
        if let Some(other) = record.as_ref().filter(|r| r.segment != segment) {
            return Err(Malformed::OtherSegment { segment, named: other.segment });
        }
        Ok(Self {
            segment,
            replica: ReplicaId(c.replica),
            epoch: Epoch(c.epoch),
            token: Token(c.token),
            last: Position { epoch: Epoch(c.last_epoch), sequence: Sequence(c.last_sequence) },
            copying: c.copying,
            lost: c.lost,
            record,
        })
    }
}

impl From<&ServerAddress> for rpc::ServerAddress {
    fn from(a: &ServerAddress) -> Self {
        Self {
            server: a.server.0,
            control: a.control.to_string(),
            shards: a.shards.iter().map(ToString::to_string).collect(),
        }
    }
}

impl TryFrom<&rpc::ServerAddress> for ServerAddress {
    type Error = Malformed;

    fn try_from(a: &rpc::ServerAddress) -> Result<Self, Malformed> {
        let server = ServerId(a.server);
        let parse = |text: &String| -> Result<SocketAddr, Malformed> {
            text.parse().map_err(|_| Malformed::Address { server, address: text.clone() })
        };
        let shards: Vec<_> = a.shards.iter().map(parse).collect::<Result<_, _>>()?;
        if shards.is_empty() {
            return Err(Malformed::NoShards { server });
        }
        Ok(Self { server, control: parse(&a.control)?, shards })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> CopyReport {
        let member = Member { replica: ReplicaId(7), server: ServerId(2), fresh: false };
        let segment = SegmentId { volume: VolumeId(3), index: 4 };
        let record = SegmentRecord {
            segment,
            revision: Revision(9),
            epoch: Epoch(5),
            token: Token(6),
            primary: ReplicaId(7),
            primary_run: RunId(8),
            members: vec![member],
            learners: vec![Member { replica: ReplicaId(8), server: ServerId(3), fresh: false }],
            aside: vec![ReplicaId(8)],
            recovery: crate::recovery::Recovery {
                holds_requests: true,
                absent: vec![crate::recovery::Absent {
                    replica: ReplicaId(9),
                    epoch: Epoch(3),
                    surviving: Some(Sequence(0)),
                    diverged: true,
                    discarded: true,
                }],
                unproven: vec![crate::recovery::Unproven {
                    replica: ReplicaId(7),
                    epoch: Epoch(2),
                }],
                returnable: vec![ReplicaId(10)],
                followers: vec![ReplicaId(8)],
            },
            former: Vec::new(),
            retired: Vec::new(),
            floor: 1,
            replicas: 1,
            durability: Durability::Flush,
            active: Some((Epoch(5), Token(6))),
            snapshots: crate::snapshot::SnapshotSet::default(),
            coding: Coding::default(),
        };
        CopyReport {
            segment,
            replica: ReplicaId(7),
            epoch: Epoch(5),
            token: Token(6),
            last: Position { epoch: Epoch(4), sequence: Sequence(11) },
            copying: true,
            lost: true,
            record: Some(record),
        }
    }

    #[test]
    fn a_replica_report_round_trips_over_the_wire() {
        for report in
            [report(), CopyReport { record: None, copying: false, lost: false, ..report() }]
        {
            let sent = rpc::ReportedCopy::from(&report);
            assert_eq!(CopyReport::try_from(&sent), Ok(report));
        }
    }

    #[test]
    fn a_replica_with_the_record_of_another_segment_is_malformed() {
        let mut sent = rpc::ReportedCopy::from(&report());
        sent.index += 1;
        assert!(matches!(CopyReport::try_from(&sent), Err(Malformed::OtherSegment { .. })));
    }
}
