//! Reason codes, which let a caller distinguish refusals that share a gRPC status code.

use tonic::{Status, metadata::MetadataValue};

/// The gRPC metadata key that holds the [name](Reason::name) of a reason.
const KEY: &str = "tidewater-reason";

macro_rules! reasons {
    ($($(#[$attribute:meta])* $variant:ident = $name:literal,)*) => {
        /// Why a meta node refused a request, in more detail than [`MetaCode`](crate::meta_client::MetaCode).
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Reason {
            $($(#[$attribute])* $variant,)*
        }

        impl Reason {
            /// Every reason.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The name in the protocol.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// Parses a [name](Self::name). The reasons of later releases become [`Other`](Self::Other).
            pub fn from_name(name: &str) -> Self {
                match name {
                    $($name => Self::$variant,)*
                    _ => Self::Other,
                }
            }
        }
    };
}

reasons! {
    /// The error has no more specific reason than its code.
    #[default]
    Other = "other",
    /// The volume has a conflicting attachment.
    Attached = "attached",
    /// The cluster has the maximum number of some object. More space does not help.
    LimitReached = "limit-reached",
    /// The request exceeds a quota.
    QuotaExceeded = "quota-exceeded",
    /// The servers cannot reserve the space that a job needs.
    NotEnoughSpace = "not-enough-space",
    /// The name belongs to another object than the one whose id the request has.
    OtherObject = "other-object",
    /// The rename would end the volume's scheduled protection, or cut off a holder.
    HarmfulRename = "harmful-rename",
    /// The volume has no such snapshot.
    UnknownSnapshot = "unknown-snapshot",
    /// No migration has this id.
    UnknownMigration = "unknown-migration",
    /// No decision of the planner has this id.
    UnknownDecision = "unknown-decision",
    /// The history does not record this metric.
    UnknownMetric = "unknown-metric",
    /// The method belongs to another release than the meta node's.
    UnknownMethod = "unknown-method",
    /// The caller has no certificate, or its certificate does not allow the call.
    Denied = "denied",
    /// The revocation lists would lock out the quorum of meta nodes.
    QuorumLockout = "quorum-lockout",
    /// The join token is unknown, has ended, or does not allow this step.
    UnusableJoinToken = "unusable-join-token",
    /// A new meta node is unreachable or otherwise unfit to join.
    UnusableMetaNode = "unusable-meta-node",
    /// The chunkserver has since run from another copy of its data directory.
    StaleDirectory = "stale-directory",
    /// The chunkserver is running from another copy of its data directory.
    DuplicateDirectory = "duplicate-directory",
    /// Only the chunkserver's own host can use its address, but the cluster spans hosts.
    LocalAddress = "local-address",
    /// The meta node has lost Raft entries that it had acknowledged.
    LostEntries = "lost-entries",
    /// The volume is encrypted, and the client has no key.
    KeyRequired = "key-required",
    /// The key is unusable or does not open the volume, or the volume is not encrypted.
    WrongKey = "wrong-key",
    /// Another client has changed the volume's keys meanwhile.
    KeysChanged = "keys-changed",
    /// The leader has yet to raise the feature level of an old cluster.
    AwaitingRaise = "awaiting-raise",
    /// A forced detach has ended the attachment, but a segment has yet to fence its holder.
    NotFenced = "not-fenced",
}

impl Reason {
    /// Adds this reason to a server's reply.
    pub fn attach_to(self, mut status: Status) -> Status {
        status.metadata_mut().insert(KEY, MetadataValue::from_static(self.name()));
        status
    }

    /// Returns the reason in a server's reply, or [`Other`](Self::Other) if the reply has none.
    pub(crate) fn sent_with(status: &Status) -> Self {
        let name = status.metadata().get(KEY).and_then(|name| name.to_str().ok());
        name.map_or(Self::Other, Self::from_name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta_client::{MetaCode, MetaError};

    /// Passes `status` through its HTTP encoding.
    fn received(status: Status) -> MetaError {
        let response = status.into_http::<()>();
        MetaError::from(&Status::from_header_map(response.headers()).expect("a status"))
    }

    #[test]
    fn the_reason_comes_from_the_metadata_and_never_from_the_message() {
        let in_use = received(Reason::Attached.attach_to(Status::failed_precondition("in use")));
        assert_eq!((in_use.code, in_use.reason), (MetaCode::Conflict, Reason::Attached));
        assert_eq!(in_use.message, "in use");

        let mut misleading = Status::failed_precondition("volume \"attached\" is a standby");
        assert_eq!(received(misleading.clone()).reason, Reason::Other);
        misleading.metadata_mut().insert(KEY, MetadataValue::from_static("of-a-later-release"));
        assert_eq!(received(misleading).reason, Reason::Other);
    }

    #[test]
    fn an_unknown_method_is_unsupported_and_other_denials_are_denied() {
        let unknown = received(Reason::UnknownMethod.attach_to(Status::permission_denied("new")));
        assert_eq!((unknown.code, unknown.is_denied()), (MetaCode::Unsupported, false));
        assert!(unknown.message.ends_with("upgrade the meta nodes first"), "{unknown}");
        assert_eq!(received(Status::unimplemented("")), unknown);
        let removed =
            received(Reason::UnknownMethod.attach_to(Status::failed_precondition("gone")));
        assert_eq!((removed.code, removed.message.as_str()), (MetaCode::Unsupported, "gone"));
        for status in [Status::permission_denied("no"), Status::unauthenticated("no")] {
            let denied = received(status);
            assert_eq!((denied.code, denied.is_denied()), (MetaCode::Internal, true));
            assert_eq!(denied.message, "permission denied: no");
        }
    }
}
