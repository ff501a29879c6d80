//! Validating conversions between the erasure-coding types and their gRPC messages.

use bytes::Bytes;
use prost::Message;

use super::{
    BadScheme, Base, BaseId, BaseState, ChunkSet, Coding, CodingPolicy, CodingReport, Fragment,
    FragmentDescription, FragmentHash, Location, Order, Report, Scheme, Usage,
};
use crate::{
    convert::Malformed,
    ids::{Epoch, ReplicaId, Revision, SegmentId, ServerId, VolumeId},
    rpc::{self, coding_report::Kind},
};

fn invalid(what: &'static str) -> Malformed {
    Malformed::Coding { what }
}

fn scheme(scheme: Option<rpc::ErasureScheme>) -> Result<Scheme, Malformed> {
    scheme.unwrap_or_default().try_into().map_err(|_| invalid("scheme"))
}

fn chunks(bytes: &[u8]) -> Result<ChunkSet, Malformed> {
    ChunkSet::from_bytes(bytes).ok_or_else(|| invalid("chunk set"))
}

fn hash(bytes: &[u8]) -> Result<FragmentHash, Malformed> {
    bytes.try_into().map_err(|_| invalid("fragment hash"))
}

fn optional_hash(bytes: &[u8]) -> Result<Option<FragmentHash>, Malformed> {
    (!bytes.is_empty()).then(|| hash(bytes)).transpose()
}

fn hash_bytes(hash: Option<&FragmentHash>) -> Bytes {
    hash.map_or_else(Bytes::new, |hash| Bytes::copy_from_slice(hash))
}

impl From<Scheme> for rpc::ErasureScheme {
    fn from(scheme: Scheme) -> Self {
        Self { data: scheme.data.into(), parity: scheme.parity.into() }
    }
}

impl TryFrom<rpc::ErasureScheme> for Scheme {
    type Error = BadScheme;

    fn try_from(scheme: rpc::ErasureScheme) -> Result<Self, BadScheme> {
        Self::new(scheme.data, scheme.parity)
    }
}

impl From<CodingPolicy> for rpc::ErasurePolicy {
    fn from(policy: CodingPolicy) -> Self {
        Self { scheme: Some(policy.scheme.into()), cold_after_ms: policy.cold_after_ms }
    }
}

impl TryFrom<rpc::ErasurePolicy> for CodingPolicy {
    type Error = BadScheme;

    fn try_from(policy: rpc::ErasurePolicy) -> Result<Self, BadScheme> {
        let scheme = policy.scheme.unwrap_or_default().try_into()?;
        Ok(Self { scheme, cold_after_ms: policy.cold_after_ms })
    }
}

impl From<&Fragment> for rpc::BaseFragment {
    fn from(f: &Fragment) -> Self {
        Self {
            id: f.id.0,
            server: f.server.0,
            hash: hash_bytes(f.hash.as_ref()),
            replacement_id: f.replacement.map_or(0, |new| new.id.0),
            replacement_server: f.replacement.map_or(0, |new| new.server.0),
            damaged: f.damaged,
        }
    }
}

impl TryFrom<&rpc::BaseFragment> for Fragment {
    type Error = Malformed;

    fn try_from(f: &rpc::BaseFragment) -> Result<Self, Malformed> {
        let new =
            Location { id: ReplicaId(f.replacement_id), server: ServerId(f.replacement_server) };
        Ok(Self {
            id: ReplicaId(f.id),
            server: ServerId(f.server),
            hash: optional_hash(&f.hash)?,
            replacement: (f.replacement_id != 0).then_some(new),
            damaged: f.damaged,
        })
    }
}

impl From<&Base> for rpc::CodedBase {
    fn from(base: &Base) -> Self {
        let state = match base.state {
            BaseState::Building => rpc::BaseState::Building,
            BaseState::Ready => rpc::BaseState::Ready,
            BaseState::Draining => rpc::BaseState::Draining,
        };
        Self {
            id: base.id.0,
            state: state.into(),
            scheme: Some(base.scheme.into()),
            epoch: base.epoch.0,
            chunks: base.chunks.to_bytes().into(),
            fragments: base.fragments.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<&rpc::CodedBase> for Base {
    type Error = Malformed;

    fn try_from(base: &rpc::CodedBase) -> Result<Self, Malformed> {
        let state = match rpc::BaseState::try_from(base.state).map_err(|_| invalid("base state"))? {
            rpc::BaseState::Building => BaseState::Building,
            rpc::BaseState::Ready => BaseState::Ready,
            rpc::BaseState::Draining => BaseState::Draining,
        };
        let scheme = scheme(base.scheme)?;
        if base.fragments.len() != scheme.width() {
            return Err(invalid("number of fragments"));
        }
        Ok(Self {
            id: BaseId(base.id),
            state,
            scheme,
            epoch: Epoch(base.epoch),
            chunks: chunks(&base.chunks)?,
            fragments: base.fragments.iter().map(Fragment::try_from).collect::<Result<_, _>>()?,
        })
    }
}

impl From<&Coding> for rpc::SegmentCoding {
    fn from(coding: &Coding) -> Self {
        Self {
            policy: coding.policy.map(Into::into),
            encode: if let Some(Order::Encode { id }) = coding.order { id } else { 0 },
            thaw: coding.order == Some(Order::Thaw),
            bases: coding.bases.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<&rpc::SegmentCoding> for Coding {
    type Error = Malformed;

    fn try_from(coding: &rpc::SegmentCoding) -> Result<Self, Malformed> {
        let encode = (coding.encode != 0).then_some(Order::Encode { id: coding.encode });
        Ok(Self {
            policy: coding
                .policy
                .map(CodingPolicy::try_from)
                .transpose()
                .map_err(|_| invalid("scheme"))?,
            order: if coding.thaw { Some(Order::Thaw) } else { encode },
            bases: coding.bases.iter().map(Base::try_from).collect::<Result<_, _>>()?,
        })
    }
}

impl From<&FragmentDescription> for rpc::FragmentDescription {
    fn from(d: &FragmentDescription) -> Self {
        Self {
            volume: d.segment.volume.0,
            index: d.segment.index,
            id: d.id.0,
            base: d.base.0,
            scheme: Some(d.scheme.into()),
            epoch: d.epoch.0,
            column: d.column.into(),
            chunks: d.chunks.to_bytes().into(),
            hash: hash_bytes(d.hash.as_ref()),
        }
    }
}

impl TryFrom<&rpc::FragmentDescription> for FragmentDescription {
    type Error = Malformed;

    fn try_from(d: &rpc::FragmentDescription) -> Result<Self, Malformed> {
        let scheme = scheme(d.scheme)?;
        if d.column as usize >= scheme.width() {
            return Err(invalid("column"));
        }
        Ok(Self {
            segment: SegmentId { volume: VolumeId(d.volume), index: d.index },
            id: ReplicaId(d.id),
            base: BaseId(d.base),
            scheme,
            epoch: Epoch(d.epoch),
            column: d.column as u8,
            chunks: chunks(&d.chunks)?,
            hash: optional_hash(&d.hash)?,
        })
    }
}

impl FragmentDescription {
    /// Encodes the description as its protobuf message, for frames and catalog rows.
    pub fn to_bytes(&self) -> Vec<u8> {
        rpc::FragmentDescription::from(self).encode_to_vec()
    }

    /// Decodes the result of [`to_bytes`](Self::to_bytes).
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Malformed> {
        let message = rpc::FragmentDescription::decode(bytes);
        Self::try_from(&message.map_err(|_| invalid("fragment description"))?)
    }
}

impl From<&CodingReport> for rpc::CodingReport {
    fn from(report: &CodingReport) -> Self {
        let kind = match &report.kind {
            &Report::Wanted { revision, chunks } => {
                Kind::Wanted(rpc::BaseWanted { revision: revision.0, chunks })
            }
            Report::Built { base, epoch, chunks, hashes } => Kind::Built(rpc::BaseBuilt {
                base: base.0,
                epoch: epoch.0,
                chunks: chunks.to_bytes().into(),
                hashes: hashes.iter().map(|hash| hash_bytes(Some(hash))).collect(),
            }),
            Report::Failed { base } => Kind::Failed(rpc::BaseEvent { base: base.0, epoch: 0 }),
            Report::Unreferenced { base, epoch } => {
                Kind::Unreferenced(rpc::BaseEvent { base: base.0, epoch: epoch.0 })
            }
            Report::Usage(usage) => Kind::Usage(rpc::CodingUsage {
                epoch: usage.epoch.0,
                revision: usage.revision.0,
                references: (usage.references.iter())
                    .map(|&(base, chunks)| rpc::BaseReferences { base: base.0, chunks })
                    .collect(),
                replicated: usage.replicated,
                busy: usage.busy,
                encoded: usage.encoded,
            }),
            Report::Rebuilt { base, old, new } => Kind::Rebuilt(rpc::FragmentEvent {
                base: base.0,
                fragment: old.0,
                replacement: new.0,
            }),
            Report::Damaged { base, fragment } => Kind::Damaged(rpc::FragmentEvent {
                base: base.0,
                fragment: fragment.0,
                replacement: 0,
            }),
        };
        Self { volume: report.segment.volume.0, index: report.segment.index, kind: Some(kind) }
    }
}

impl TryFrom<&rpc::CodingReport> for CodingReport {
    type Error = Malformed;

    fn try_from(report: &rpc::CodingReport) -> Result<Self, Malformed> {
        let kind = match report.kind.as_ref().ok_or_else(|| invalid("report"))? {
            Kind::Wanted(r) => Report::Wanted { revision: Revision(r.revision), chunks: r.chunks },
            Kind::Built(r) => Report::Built {
                base: BaseId(r.base),
                epoch: Epoch(r.epoch),
                chunks: chunks(&r.chunks)?,
                hashes: r.hashes.iter().map(|bytes| hash(bytes)).collect::<Result<_, _>>()?,
            },
            Kind::Failed(r) => Report::Failed { base: BaseId(r.base) },
            Kind::Unreferenced(r) => {
                Report::Unreferenced { base: BaseId(r.base), epoch: Epoch(r.epoch) }
            }
            Kind::Usage(r) => Report::Usage(Usage {
                epoch: Epoch(r.epoch),
                revision: Revision(r.revision),
                references: r.references.iter().map(|r| (BaseId(r.base), r.chunks)).collect(),
                replicated: r.replicated,
                busy: r.busy,
                encoded: r.encoded,
            }),
            Kind::Rebuilt(r) => Report::Rebuilt {
                base: BaseId(r.base),
                old: ReplicaId(r.fragment),
                new: ReplicaId(r.replacement),
            },
            Kind::Damaged(r) => {
                Report::Damaged { base: BaseId(r.base), fragment: ReplicaId(r.fragment) }
            }
        };
        let segment = SegmentId { volume: VolumeId(report.volume), index: report.index };
        Ok(Self { segment, kind })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCHEME: Scheme = Scheme { data: 2, parity: 1 };
    const SEGMENT: SegmentId = SegmentId { volume: VolumeId(3), index: 4 };

    fn coding() -> Coding {
        let moving = Fragment {
            hash: Some([7; 32]),
            replacement: Some(Location { id: ReplicaId(9), server: ServerId(4) }),
            ..Fragment::new(ReplicaId(6), ServerId(1))
        };
        let base = Base {
            id: BaseId(5),
            state: BaseState::Draining,
            scheme: SCHEME,
            epoch: Epoch(2),
            chunks: [0, 9, 1023].into_iter().collect(),
            fragments: vec![moving, Fragment::ABSENT, Fragment::new(ReplicaId(8), ServerId(3))],
        };
        let policy = Some(CodingPolicy { scheme: SCHEME, cold_after_ms: Some(0) });
        Coding { policy, order: Some(Order::Encode { id: 11 }), bases: vec![base] }
    }

    #[test]
    fn coding_survives_the_wire_and_a_short_base_is_malformed() {
        let mut sent = rpc::SegmentCoding::from(&coding());
        assert_eq!(Coding::try_from(&sent), Ok(coding()));
        sent.bases[0].fragments.pop();
        assert_eq!(Coding::try_from(&sent), Err(invalid("number of fragments")));
    }

    #[test]
    fn coding_reports_and_fragment_descriptions_survive_the_wire() {
        let base = BaseId(5);
        let epoch = Epoch(2);
        let chunks = coding().bases[0].chunks;
        let usage = Usage { references: vec![(base, 3)], encoded: 8, epoch, ..Usage::default() };
        for kind in [
            Report::Wanted { revision: Revision(7), chunks: 3 },
            Report::Built { base, epoch, chunks, hashes: vec![[1; 32], [2; 32]] },
            Report::Failed { base },
            Report::Unreferenced { base, epoch },
            Report::Usage(usage),
            Report::Rebuilt { base, old: ReplicaId(1), new: ReplicaId(2) },
            Report::Damaged { base, fragment: ReplicaId(1) },
        ] {
            let report = CodingReport { segment: SEGMENT, kind };
            assert_eq!(CodingReport::try_from(&rpc::CodingReport::from(&report)), Ok(report));
        }
        let description = FragmentDescription {
            segment: SEGMENT,
            id: ReplicaId(6),
            base,
            scheme: SCHEME,
            epoch,
            column: 2,
            chunks,
            hash: Some([3; 32]),
        };
        assert_eq!(FragmentDescription::from_bytes(&description.to_bytes()), Ok(description));
    }

    #[test]
    fn a_scheme_parses_only_within_its_limits() {
        for text in ["2+1", " 2 + 1 ", "2:1", "2,1"] {
            assert_eq!(text.parse(), Ok(SCHEME), "{text}");
        }
        for text in ["", "4", "1+2", "4+0", "13+2", "4+5", "260+2", "4+2+1", "-4+2"] {
            assert!(text.parse::<Scheme>().is_err(), "{text}");
        }
    }
}
