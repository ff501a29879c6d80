//! The leader's loops, each with the unreplicated state that it shares with the request handlers. They run on every
//! meta node, and propose commands only while it leads.

pub(crate) mod absence;
pub(crate) mod demands;
pub(crate) mod erasure;
pub(crate) mod failover;
pub(crate) mod handover;
pub(crate) mod health;
pub(crate) mod holders;
pub(crate) mod host_names;
pub(crate) mod inventory;
pub(crate) mod jobs;
pub(crate) mod join_tokens;
pub(crate) mod placement;
pub(crate) mod planning;
pub(crate) mod schedules;
pub(crate) mod snapshot;
pub(crate) mod space;
pub(crate) mod tiering;
mod trail;
pub(crate) mod upgrade;
pub(crate) mod voters;
pub(crate) mod webhooks;
pub(crate) mod witnesses;
