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
    /// The meta node has no access rule for the method, which belongs to a later release.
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
}

impl Reason {
    /// Adds this reason to a server's reply.
    #[doc(hidden)]
    pub fn attach_to(self, mut status: Status) -> Status {
        status.metadata_mut().insert(KEY, MetadataValue::from_static(self.name()));
        status
    }

    /// Returns `None` if the server sent no reason. Releases up to 0.3.0 never send one.
    pub(crate) fn sent_with(status: &Status) -> Option<Self> {
        Some(Self::from_name(status.metadata().get(KEY)?.to_str().unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::meta_client::{CallError, MetaCode, MetaError};

    /// Passes `status` through its HTTP encoding.
    fn received(status: Status) -> MetaError {
        let response = status.into_http::<()>();
        MetaError::from(&Status::from_header_map(response.headers()).expect("a status"))
    }

    #[test]
    fn a_reason_on_the_wire_overrides_the_text() {
        let reworded = received(Reason::Attached.attach_to(Status::failed_precondition("in use")));
        assert_eq!(reworded.reason(), Reason::Attached);
        assert_eq!(reworded, MetaError { code: MetaCode::Conflict, message: "in use".to_owned() });

        let mut misleading = Status::failed_precondition("volume \"attached\" is a standby");
        misleading.metadata_mut().insert(KEY, MetadataValue::from_static("of-a-later-release"));
        assert_eq!(received(misleading).reason(), Reason::Other);
    }

    #[test]
    fn a_kept_error_keeps_its_reason_after_many_other_refusals() {
        let wrong_key = |volume: u32| {
            received(Reason::WrongKey.attach_to(Status::invalid_argument(format!("v{volume}"))))
        };
        let errors: Vec<_> = (0..1_000).map(wrong_key).collect();
        assert!(errors.iter().all(|error| error.reason() == Reason::WrongKey));
    }

    #[test]
    fn a_call_error_keeps_its_reason_when_its_message_changes() {
        let status = Reason::KeysChanged.attach_to(Status::failed_precondition("outdated"));
        let mut error = CallError::from(received(status));
        error.message.insert_str(0, "cannot add a key: ");
        assert_eq!(error.reason, Reason::KeysChanged);
        assert_eq!(MetaError::from(error).reason(), Reason::KeysChanged);
    }

    #[test]
    fn an_unknown_method_is_unsupported_and_other_denials_are_denied() {
        let unknown = received(Reason::UnknownMethod.attach_to(Status::permission_denied("new")));
        assert_eq!((unknown.code, unknown.is_denied()), (MetaCode::Unsupported, false));
        for status in [Status::permission_denied("no"), Status::unauthenticated("no")] {
            let denied = received(status);
            assert_eq!((denied.code, denied.is_denied()), (MetaCode::Internal, true));
            assert_eq!(denied.message, "permission denied: no");
        }
    }

    #[test]
    fn the_messages_of_released_servers_keep_their_reasons() {
        use Code::{FailedPrecondition as Conflict, NotFound, ResourceExhausted};
        let stale = "stale or duplicate data directory: s1 has since run from another copy of it";
        let duplicate = "stale or duplicate data directory: another copy of it is running as s1";
        let lockout = "no quorum; issue new certificates to these meta nodes, then publish again";
        for (code, message, reason) in [
            (Conflict, "volume is attached in session 7 by program \"db\"", Reason::Attached),
            (Conflict, "not enough space on s3: the restore needs 9 MiB", Reason::NotEnoughSpace),
            (Conflict, stale, Reason::StaleDirectory),
            (Conflict, duplicate, Reason::DuplicateDirectory),
            (Conflict, lockout, Reason::QuorumLockout),
            (Conflict, "cannot use a:1 as new meta node 2: no answer", Reason::UnusableMetaNode),
            (Conflict, "join token 1f has expired", Reason::UnusableJoinToken),
            (Conflict, "this node has lost acknowledged entries", Reason::LostEntries),
            (Conflict, "the cluster is not initialised", Reason::Other),
            (NotFound, "no join token \"1f\"; it may have expired", Reason::UnusableJoinToken),
            (NotFound, "no snapshot \"s\" of volume \"v\"", Reason::UnknownSnapshot),
            (NotFound, "migration 3 does not exist", Reason::UnknownMigration),
            (NotFound, "decision 3 does not exist", Reason::UnknownDecision),
            (NotFound, "no volume \"attached\"", Reason::Other),
            (ResourceExhausted, "limit reached: 1000 servers", Reason::LimitReached),
            (ResourceExhausted, "quota exceeded for prod/: 2 volumes", Reason::QuotaExceeded),
            (Code::InvalidArgument, "unknown metric \"m\"; use n", Reason::UnknownMetric),
            (Code::PermissionDenied, "call New, which has no access rule", Reason::UnknownMethod),
        ] {
            assert_eq!(received(Status::new(code, message)).reason(), reason, "{message}");
        }
    }
}
