//! Decides whether a certificate may read or write a volume. Meta nodes, chunkservers and gateways all call
//! [`check_right`], so a grant means the same on every path.

use std::{iter::successors, sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};

use crate::{
    ids::VolumeId,
    meta_client::{CallTimeouts, MetaClient, RESPONSE_BYTES_MAX},
    rpc::{self, security_client::SecurityClient},
    template::former_name,
    tls::{Identity, Role},
};

/// Longest and shortest interval between refreshes of the volume names.
const REFRESH_MAX: Duration = Duration::from_secs(1);
const REFRESH_MIN: Duration = Duration::from_millis(50);
const CALL: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(1), total: Duration::from_secs(3) };

/// The kind of volume grant that a request requires of the caller's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Right {
    /// Any grant, including a read-only one.
    Read,
    /// A full grant.
    Write,
}

impl Right {
    /// Whether `identity` has this right on the name itself, regardless of ancestors.
    pub fn is_held(self, identity: &Identity, name: &str) -> bool {
        match self {
            Self::Read => identity.may_read(name),
            Self::Write => identity.may_use(name),
        }
    }
}

/// Checks the grants on `volume` and on each of its ancestors.
fn check_chain<'a>(
    identity: &Identity,
    volume: VolumeId,
    right: Right,
    lookup: impl Fn(VolumeId) -> Option<(&'a str, Option<VolumeId>)>,
) -> Result<(), VolumeId> {
    if matches!(identity.role, Role::Admin | Role::Server) {
        return Ok(());
    }
    // A clone is newer than its parent, so the chain has no cycle.
    let mut next = Some(volume);
    while let Some(id) = next {
        let is_granted = |name: &str| {
            if id == volume {
                right.is_held(identity, name)
            } else {
                identity.may_read(name) || was_granted(identity, id, name, Right::Read)
            }
        };
        (_, next) = lookup(id).filter(|&(name, _)| is_granted(name)).ok_or(id)?;
    }
    Ok(())
}

/// Checks that `identity` has `right` on `volume` and its snapshots. A program needs a grant on the volume's current name
/// and, for a clone, at least a read-only grant on each ancestor, whose data the clone exposes. A retired ancestor also
/// counts under its former name, so its clones keep running.
///
/// A retired template is also admitted if `identity` may use one of `clones` that inherits from it. The former name alone
/// is not enough, because it may have passed to another owner's volume.
///
/// `lookup` returns the name of a volume and the id of its parent, or `None` if the volume is unknown.
///
/// # Errors
///
/// Returns the first volume that is unknown or not granted.
pub fn check_right<'a>(
    identity: &Identity,
    volume: VolumeId,
    right: Right,
    lookup: impl Fn(VolumeId) -> Option<(&'a str, Option<VolumeId>)>,
    mut clones: impl Iterator<Item = VolumeId>,
) -> Result<(), VolumeId> {
    let Err(denied) = check_chain(identity, volume, right, &lookup) else { return Ok(()) };
    let is_usable_heir = |clone: VolumeId| {
        successors(Some(clone), |&id| lookup(id)?.1).any(|id| id == volume)
            && check_chain(identity, clone, right, &lookup).is_ok()
    };
    let had_grant =
        lookup(volume).is_some_and(|(name, _)| was_granted(identity, volume, name, right));
    if had_grant && clones.any(is_usable_heir) { Ok(()) } else { Err(denied) }
}

fn was_granted(identity: &Identity, id: VolumeId, name: &str, right: Right) -> bool {
    former_name(name, id).is_some_and(|former| right.is_held(identity, former))
}

fn allows(known: &rpc::VolumeNames, identity: &Identity, volume: VolumeId, right: Right) -> bool {
    let lookup = |VolumeId(id)| {
        Some((known.names.get(&id)?.as_str(), known.parents.get(&id).copied().map(VolumeId)))
    };
    check_right(identity, volume, right, lookup, known.parents.keys().copied().map(VolumeId))
        .is_ok()
}

/// Counts the requests to the meta nodes that refresh the volume names.
#[derive(Clone, Copy, Default)]
struct Rounds {
    begun: u64,
    ended: u64,
}

/// A process's view of the names and parents of the volumes. Cloned handles share the same view.
#[derive(Clone, Default)]
pub struct VolumeNames {
    known: watch::Sender<rpc::VolumeNames>,
    rounds: watch::Sender<Rounds>,
    wanted: Arc<Notify>,
}

impl VolumeNames {
    /// Keeps the names current, and never returns. The last known names stay in use while the meta nodes are
    /// unreachable.
    pub async fn follow(self, meta: MetaClient) {
        let mut hash = 0;
        loop {
            self.rounds.send_modify(|rounds| rounds.begun += 1);
            let call = |channel| async move {
                let mut client =
                    SecurityClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
                client.get_volume_names(rpc::VolumeNamesRequest { hash }).await
            };
            match meta.call_service(CALL, call).await {
                Ok(reply) if reply.hash == hash => {}
                Ok(reply) => {
                    hash = reply.hash;
                    self.known.send_replace(reply);
                }
                Err(error) => tracing::debug!(%error, "cannot refresh the volume names"),
            }
            self.rounds.send_modify(|rounds| rounds.ended += 1);
            sleep(REFRESH_MIN).await;
            timeout(REFRESH_MAX, self.wanted.notified()).await.unwrap_or_default();
        }
    }

    /// Triggers a refresh of the names, and waits up to `limit` for the end of a refresh that began after this call.
    pub async fn refresh(&self, limit: Duration) {
        let mut rounds = self.rounds.subscribe();
        let begun = rounds.borrow().begun;
        self.wanted.notify_one();
        let ended = async { rounds.wait_for(|rounds| rounds.ended > begun).await.is_ok() };
        timeout(limit, ended).await.unwrap_or_default();
    }

    /// Whether `identity` may use `volume` now.
    pub fn allows(&self, identity: &Identity, volume: VolumeId) -> bool {
        self.allows_right(identity, volume, Right::Write)
    }

    /// Whether `identity` has `right` on `volume` now.
    pub fn allows_right(&self, identity: &Identity, volume: VolumeId, right: Right) -> bool {
        allows(&self.known.borrow(), identity, volume, right)
    }

    /// The names of the volumes that `identity` may at least read, sorted.
    pub fn usable(&self, identity: &Identity) -> Vec<String> {
        let known = self.known.borrow();
        let usable = known
            .names
            .iter()
            .filter(|(id, _)| allows(&known, identity, VolumeId(**id), Right::Read));
        let mut names: Vec<_> = usable.map(|(_, name)| name.clone()).collect();
        names.sort();
        names
    }

    /// The volume that an attach request for `name` reaches. `VOLUME@SNAPSHOT` names a snapshot, unless a volume has
    /// that name.
    pub fn resolve(&self, name: &str) -> Option<VolumeId> {
        let known = self.known.borrow();
        let find = |name: &str| {
            known
                .names
                .iter()
                .find(|(_, other)| other.as_str() == name)
                .map(|(&id, _)| VolumeId(id))
        };
        find(name).or_else(|| find(name.rsplit_once('@')?.0))
    }

    /// Whether `name` is a snapshot's label, and not the name of a volume.
    pub fn is_snapshot(&self, name: &str) -> bool {
        name.contains('@') && self.known.borrow().names.values().all(|other| other != name)
    }

    /// Tracks the right of `identity` to use `volume`.
    pub fn grant(&self, identity: Arc<Identity>, volume: VolumeId) -> Grant {
        self.track(identity, volume, Right::Write)
    }

    /// Tracks whether `identity` has `right` on `volume`.
    pub fn track(&self, identity: Arc<Identity>, volume: VolumeId, right: Right) -> Grant {
        let mut known = self.known.subscribe();
        let holds = allows(&known.borrow_and_update(), &identity, volume, right);
        Grant { identity, volume, right, known, holds }
    }
}

/// Tracks one certificate's right to use one volume. Renaming or flattening a volume can change that right.
pub struct Grant {
    identity: Arc<Identity>,
    volume: VolumeId,
    right: Right,
    known: watch::Receiver<rpc::VolumeNames>,
    holds: bool,
}

impl Grant {
    /// Whether the certificate may address `volume` now. Cheap enough to call for every request.
    pub fn covers(&mut self, volume: VolumeId) -> bool {
        if self.known.has_changed().unwrap_or(false) {
            self.holds =
                allows(&self.known.borrow_and_update(), &self.identity, self.volume, self.right);
        }
        self.holds && volume == self.volume
    }

    /// Resolves once the certificate may no longer use the volume.
    pub async fn lost(mut self) {
        let is_lost =
            |known: &rpc::VolumeNames| !allows(known, &self.identity, self.volume, self.right);
        if self.known.wait_for(is_lost).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// Volume 3 is a clone of volume 2, which is a clone of volume 1.
    fn chain(names: [&str; 3]) -> rpc::VolumeNames {
        let names = (1..).zip(names.map(str::to_owned)).collect();
        rpc::VolumeNames { hash: 1, names, parents: [(3, 2), (2, 1)].into() }
    }

    fn web() -> Arc<Identity> {
        Arc::new(Identity::new("web", Role::Program, vec!["web/*".into()]))
    }

    #[test]
    fn clone_needs_a_grant_on_every_ancestor() {
        let view = VolumeNames::default();
        for (names, usable) in [
            (["web/a", "web/b", "web/c"], &["web/a", "web/b", "web/c"][..]),
            (["secret", "web/b", "web/c"], &[]),
            (["web/a", "secret", "web/c"], &["web/a"]),
            (["web/a", "web/b", "secret"], &["web/a", "web/b"]),
        ] {
            view.known.send_replace(chain(names));
            assert_eq!(view.usable(&web()), usable, "{names:?}");
        }
        assert!(!view.allows(&web(), VolumeId(4)), "an unknown volume");
        assert!(view.allows(&Identity::new("a", Role::Admin, Vec::new()), VolumeId(4)));
        assert!(!view.allows(&Identity::new("v", Role::Viewer, vec!["*".into()]), VolumeId(1)));
    }

    #[test]
    fn former_name_of_a_template_counts_only_with_a_grant_on_a_clone() {
        let known = chain(["a.retired-template-1", "b.retired-template-2", "c"]);
        for (grants, expected) in [("a b c", true), ("a b", false), ("a c", false), ("b c", false)]
        {
            let names = grants.split(' ').map(str::to_owned).collect();
            let identity = Identity::new("host", Role::Program, names);
            let found = [1, 2, 3].map(|id| allows(&known, &identity, VolumeId(id), Right::Write));
            assert_eq!(found, [expected; 3], "{grants}");
        }
    }

    #[test]
    fn read_only_grants_suffice_for_ancestors_and_permit_no_write() {
        let identity = Identity::new("host", Role::Program, vec!["c".into()])
            .with_read_only_volumes(vec!["a".into(), "b".into()]);
        for (names, readable, writable) in [
            (["a", "b", "c"], [true; 3], [false, false, true]),
            (["a.retired-template-1", "b", "c"], [true; 3], [false, false, true]),
            (["a.retired-template-1", "x", "c"], [false; 3], [false; 3]),
            (["c", "b", "x"], [true, true, false], [true, false, false]),
        ] {
            let known = chain(names);
            let found = |right| [1, 2, 3].map(|id| allows(&known, &identity, VolumeId(id), right));
            assert_eq!([Right::Read, Right::Write].map(found), [readable, writable], "{names:?}");
        }
    }

    #[test]
    fn grant_follows_renames_and_flattens() {
        let view = VolumeNames::default();
        let clone = VolumeId(3);
        view.known.send_replace(chain(["web/a", "web/b", "web/c"]));
        let mut grant = view.grant(web(), clone);
        let mut lost = Box::pin(view.grant(web(), clone).lost());
        assert!(grant.covers(clone) && !grant.covers(VolumeId(2)));
        assert!(lost.as_mut().now_or_never().is_none());

        view.known.send_replace(chain(["secret", "web/b", "web/c"]));
        assert!(!grant.covers(clone));
        assert!(lost.now_or_never().is_some());

        view.known.send_modify(|known| known.parents.clear());
        assert!(grant.covers(clone));
    }

    #[test]
    fn volume_name_takes_precedence_over_snapshot_label() {
        let view = VolumeNames::default();
        view.known.send_replace(chain(["db", "db@x", "c"]));
        let ids = ["db", "db@s", "db@x", "db@x@s", "d@s"].map(|name| view.resolve(name));
        assert_eq!(ids, [Some(1), Some(1), Some(2), Some(2), None].map(|id| id.map(VolumeId)));
    }
}
