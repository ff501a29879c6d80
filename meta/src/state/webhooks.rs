#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Webhooks, and the notifications that await delivery. Table tags 230 to 234 are reserved for them.
//!
//! The queue is replicated, so a new leader continues where the last one stopped.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{
    named::named,
    table::{Single, tables},
};

/// Queued notifications. The oldest are dropped.
pub(crate) const QUEUED_MAX: usize = 1_000;
const TEXT_BYTES_MAX: usize = 512;

tables! {
    /// Keyed by the name of their [`Kind`].
    hooks: String => Hook = 230,
    /// The findings that have been queued as raised, and not yet as cleared. Keyed by [`Topic::key`].
    announced: String => Topic = 231,
    /// Keyed by consecutive ids.
    queue: u64 => Notification = 232,
    cursor: Single => Cursor = 233,
}

named! {
    /// The purpose of a webhook. A cluster has at most one of each kind.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub(crate) enum Kind {
        Notifications = "notifications",
        Ping = "ping",
    }
}

/// A URL that grants access by itself. It has no `Display`, and its `Debug` output omits it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct SecretUrl(String);

impl SecretUrl {
    pub(crate) fn new(url: String) -> Self {
        Self(url)
    }

    pub(crate) fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretUrl(..)")
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hook {
    pub(crate) url: SecretUrl,
    /// The interval of a ping, and otherwise 0.
    pub(crate) every_ms: u64,
}

/// What a notification is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Topic {
    /// The code of a finding. Empty for a failover.
    pub(crate) code: String,
    pub(crate) severity: String,
    /// Empty for the findings of a code that are too many to be announced one by one.
    pub(crate) subject: String,
    /// Empty unless the subject belongs to a known host.
    pub(crate) host: String,
}

impl Topic {
    pub(crate) fn key(&self) -> String {
        format!("{} {}", self.code, self.subject)
    }
}

named! {
    /// What has happened to the topic of a notification.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub(crate) enum Event {
        Raised = "raised",
        Cleared = "cleared",
        Failover = "failover",
        Test = "test",
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Notification {
    pub(crate) event: Event,
    pub(crate) time_ms: u64,
    pub(crate) topic: Topic,
    pub(crate) message: String,
}

/// Notifications between `delivered` and the first queued one have been dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursor {
    pub(crate) issued: u64,
    pub(crate) delivered: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Change {
    Raise { topic: Topic, message: String },
    Clear { key: String },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    /// `None` removes the webhook.
    Set { kind: Kind, hook: Option<Hook> },
    /// Queues a notification for each change that has not been announced yet.
    Announce(Vec<Change>),
    /// The receiver has accepted the notifications up to this id.
    Delivered { through: u64 },
}

impl Tables {
    pub(crate) fn hook(&self, kind: Kind) -> Option<&Hook> {
        self.hooks.get(&kind.name().to_owned())
    }

    pub(crate) fn position(&self) -> Cursor {
        self.cursor.get(&Single).copied().unwrap_or_default()
    }
}

/// Shortens text for storage, and replaces its control characters.
pub(crate) fn bounded(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, " ")
}
