//! The shard's identity, settings and clock, and the handshakes that depend only on them.

use std::{rc::Rc, sync::Arc};

use tidewater_proto::{
    header,
    ids::{RunId, ServerId},
    rpc,
};
use tokio::sync::Notify;

use super::{Lane, ShardCounters};
use crate::{
    clock::Clock,
    replica::{Time, Timing},
};

/// Maximum length of a client's program name, which is used as a metric label.
const PROGRAM_BYTES_MAX: usize = 256;

/// The refusal of a client that lacks `block_maps`. It would misread the partly inherited chunks of clones.
pub(super) const CLIENT_TOO_OLD: &str = "the client is older than release 0.4.0: upgrade it to this release; \
    a cluster older than 0.4.0 upgrades with all its processes stopped";

/// The part of a shard that every feature may read and none may change.
pub(super) struct Local {
    pub(super) index: usize,
    pub(super) cluster: String,
    pub(super) server: ServerId,
    pub(super) run: RunId,
    pub(super) timing: Timing,
    pub(super) segment_bytes: u64,
    pub(super) clock: Box<dyn Clock>,
    pub(super) counters: Arc<ShardCounters>,
    pub(super) turn: Rc<Notify>,
}

impl Local {
    pub(super) fn now(&self) -> Time {
        self.clock.now()
    }

    /// Asks the driver for an [`end_turn`](super::Shard::end_turn).
    pub(super) fn wake(&self) {
        self.turn.notify_one();
    }

    pub(super) fn hello(&self, to: ServerId, lane: Lane) -> rpc::Hello {
        rpc::Hello {
            version: header::VERSION.into(),
            features: match lane {
                Lane::Prompt => 0,
                Lane::Bulk => header::FEATURE_BULK,
            },
            cluster: self.cluster.clone(),
            who: Some(rpc::hello::Who::Server(rpc::HelloServer {
                server: self.server.0,
                run: self.run.0,
                shard: self.index as u32,
                to: to.0,
            })),
            ..Default::default()
        }
    }

    /// Returns the reason for rejecting a handshake, if any.
    pub(super) fn refusal(&self, hello: &rpc::Hello) -> Option<&'static str> {
        if hello.cluster != self.cluster {
            return Some("another cluster");
        }
        if hello.features & header::FEATURES_REQUIRED & !header::FEATURE_BULK != 0 {
            return Some("features of another version");
        }
        let named = match &hello.who {
            Some(rpc::hello::Who::Client(who)) => who.program.len() <= PROGRAM_BYTES_MAX,
            Some(rpc::hello::Who::Server(_)) => true,
            None => false,
        };
        if hello.version == 0 || !named {
            return Some("malformed hello");
        }
        if let Some(rpc::hello::Who::Client(who)) = &hello.who
            && !who.block_maps
        {
            return Some(CLIENT_TOO_OLD);
        }
        // The peer may be dialling a server that had this address before. Such a connection must not supersede the
        // peer's real connection to this server.
        if let Some(rpc::hello::Who::Server(who)) = &hello.who
            && who.to != 0
            && who.to != self.server.0
        {
            return Some("another server");
        }
        None
    }

    pub(super) fn welcome(&self, refused: Option<&'static str>) -> rpc::Welcome {
        rpc::Welcome {
            version: header::VERSION.into(),
            features: header::FEATURE_LOCATE,
            server: self.server.0,
            run: self.run.0,
            refused: refused.unwrap_or_default().to_owned(),
            shard: self.index as u32 + 1,
            ..Default::default()
        }
    }
}
