//! The JSON messages whose encoding openraft does not fix. Release 0.4.0 reads and writes the same bytes.

use openraft::raft::{AppendError, AppendResult, VoteRequest};
use serde::{Deserialize, Serialize};

use super::{TypeConfig, Vote};

/// A follower's reply to a request to append entries.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum AppendReply {
    Success,
    /// The follower's log lacks the entry that precedes those of the request.
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendReply {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { log_id: _, hint: _ }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

/// A request for a vote, as it is sent.
#[derive(Serialize)]
pub(super) struct Ballot {
    #[serde(flatten)]
    request: VoteRequest<TypeConfig>,
    /// Lets a voter of release 0.4.0, which ignores `leadership_transfer_from`, disregard the leader's lease.
    leadership_transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for Ballot {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        Self { leadership_transfer: request.leadership_transfer_from.is_some(), request }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;

    #[test]
    fn append_replies_have_the_encoding_of_release_0_4() {
        let vote = json!({"leader_id": {"term": 3, "voted_for": 2}, "committed": false});
        for (reply, released) in [
            (AppendReply::Success, json!("Success")),
            (AppendReply::Conflict, json!("Conflict")),
            (AppendReply::HigherVote(Vote::new(3, 2)), json!({"HigherVote": vote})),
        ] {
            assert_eq!(to_value(&reply).unwrap(), released);
            assert_eq!(from_value::<AppendReply>(released).unwrap(), reply);
        }
    }

    #[test]
    fn a_ballot_announces_a_transfer_to_both_releases() {
        for leadership_transfer_from in [None, Some(Vote::new_committed(2, 1))] {
            let request =
                VoteRequest { vote: Vote::new(3, 2), last_log_id: None, leadership_transfer_from };
            let sent = to_value(Ballot::from(request.clone())).unwrap();
            assert_eq!(sent["leadership_transfer"], leadership_transfer_from.is_some());
            assert_eq!(from_value::<VoteRequest<TypeConfig>>(sent).unwrap(), request);
        }
    }
}
