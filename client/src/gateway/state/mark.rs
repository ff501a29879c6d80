//! Describes a client so that any gateway can recognise it, even one that knows it less or more precisely.

use std::{
    fs,
    net::IpAddr,
    os::{fd::OwnedFd, unix::fs::MetadataExt as _},
    sync::LazyLock,
};

use rustix::{
    io::Errno,
    process::{Pid, test_kill_process},
};
use serde::{Deserialize, Serialize};
use socket2::SockRef;

use super::client_id::ClientId;
use crate::session::boot_id;

/// The names by which a gateway with less insight would know a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Aliases {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) user: Option<u32>,
    /// Never a loopback address, which every machine has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) address: Option<IpAddr>,
}

impl Aliases {
    pub(crate) fn of(id: ClientId, socket: &OwnedFd) -> Self {
        let process = id.pid().and_then(|pid| fs::metadata(format!("/proc/{pid}")).ok());
        let address = SockRef::from(socket).peer_addr().ok().and_then(|peer| peer.as_socket());
        let address = address.map(|address| address.ip().to_canonical());
        Self {
            user: process.map(|process| process.uid()),
            address: address.filter(|address| !address.is_loopback()),
        }
    }

    fn includes(self, id: ClientId) -> bool {
        self.user.map(ClientId::User) == Some(id) || self.address.map(ClientId::Host) == Some(id)
    }
}

/// A recorded client, in this gateway's terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    /// `None` for a process or a user of another machine.
    pub(super) id: Option<ClientId>,
    pub(super) aliases: Aliases,
}

/// The context in which user ids and process ids have their meaning.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Scope {
    boot: Option<String>,
    pid_namespace: u64,
}

static SCOPE: LazyLock<Scope> = LazyLock::new(|| Scope {
    boot: boot_id(),
    pid_namespace: fs::metadata("/proc/self/ns/pid").map_or(0, |namespace| namespace.ino()),
});

/// The format of `ClientMark::identity`.
#[derive(Serialize, Deserialize)]
struct Stored {
    scope: Scope,
    id: ClientId,
    aliases: Aliases,
}

impl Identity {
    pub(super) fn encode(id: ClientId, aliases: Aliases) -> String {
        let stored = Stored { scope: SCOPE.clone(), id, aliases };
        serde_json::to_string(&stored).expect("an identity has no maps")
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        Some(Self::seen_from(&SCOPE, serde_json::from_str(text).ok()?))
    }

    fn seen_from(own: &Scope, Stored { scope, id, aliases }: Stored) -> Self {
        if scope.boot != own.boot {
            let is_global = matches!(id, ClientId::Host(address) if !address.is_loopback());
            return Self {
                id: is_global.then_some(id),
                aliases: Aliases { user: None, ..aliases },
            };
        }
        if scope.pid_namespace != own.pid_namespace && id.is_process() {
            return Self { id: aliases.user.map(ClientId::User), aliases };
        }
        Self { id: Some(id), aliases }
    }

    /// Whether a connection from `id` may come from this client. Two processes never match by their aliases.
    pub(super) fn may_be(self, id: ClientId, aliases: Aliases) -> bool {
        self.aliases.includes(id) || self.id.is_some_and(|own| own == id || aliases.includes(own))
    }

    /// Whether the client is known to have exited. `/proc` may hide another user's process, but `kill` does not.
    pub(super) fn has_exited(self) -> bool {
        let is_hidden = |pid| test_kill_process(pid) == Err(Errno::PERM);
        self.id.is_some_and(|id| {
            id.has_exited() && !id.pid().and_then(Pid::from_raw).is_some_and(is_hidden)
        })
    }
}

/// The client's name in `tidewater attach clients`.
pub(super) fn label(id: ClientId) -> String {
    match id {
        ClientId::Process { pid, .. } => format!("process:{pid}"),
        ClientId::User(user) => format!("user:{user}"),
        ClientId::Host(address) => address.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_recognised_as_precisely_as_the_next_gateway_can() {
        let address = IpAddr::from([192, 0, 2, 1]);
        let aliases = Aliases { user: Some(7), address: Some(address) };
        let [recorded, sibling] = [1, 2].map(|pid| ClientId::Process { pid, start: 1 });
        let scope = |boot: &str, pid_namespace| Scope { boot: Some(boot.into()), pid_namespace };
        let matches = |own: Scope| {
            let stored = Stored { scope: scope("a", 1), id: recorded, aliases };
            let mark = Identity::seen_from(&own, stored);
            [
                mark.may_be(recorded, aliases),
                mark.may_be(sibling, aliases),
                mark.may_be(ClientId::User(7), Aliases::default()),
                mark.may_be(ClientId::Host(address), Aliases::default()),
            ]
        };
        assert_eq!(matches(scope("a", 1)), [true, false, true, true]);
        assert_eq!(matches(scope("a", 2)), [true; 4], "the pid has no meaning here");
        assert_eq!(matches(scope("b", 1)), [false, false, false, true], "another machine");
    }
}
