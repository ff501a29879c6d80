//! Selects the backups that a protection policy expires.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{protection::Zone, rpc};

use crate::{Backup, Catalog, Error, ErrorKind, PolicyMark, group::Members};

/// The rules of one policy, which apply only to its own backups of the volumes that it still covers.
#[derive(Debug)]
pub struct PolicyRetention {
    cluster: String,
    mark: PolicyMark,
    rules: rpc::KeepRules,
    zone: Zone,
    volumes: BTreeSet<u64>,
}

impl PolicyRetention {
    /// Takes the ids of the policy's cluster and of the volumes that it covers. Fails if the time zone is unknown.
    pub fn new(
        cluster: String,
        policy: &rpc::ProtectionPolicy,
        volumes: BTreeSet<u64>,
    ) -> Result<Self, Error> {
        let settings = policy.settings.clone().unwrap_or_default();
        let zone = Zone::named(&settings.time_zone).map_err(|cause| {
            Error::new(ErrorKind::Invalid, format!("policy {:?}: {cause}", policy.name))
        })?;
        Ok(Self { cluster, mark: policy.into(), rules: settings.backup_rules(), zone, volumes })
    }

    fn covers(&self, backup: &Backup) -> bool {
        let source = &backup.manifest.source;
        source.cluster == self.cluster && self.volumes.contains(&source.volume_id)
    }

    /// Returns the ids to remove, sorted.
    pub fn select(&self, catalog: &Catalog) -> Vec<String> {
        self.select_at(catalog, crate::now_ms())
    }

    pub(crate) fn select_at(&self, catalog: &Catalog, now_ms: u64) -> Vec<String> {
        let own = || catalog.of_policy(Some(&self.mark));
        let is_past = |backup: &Backup| backup.manifest.source.snapshot_ms <= now_ms;
        let is_confirmed = |backup: &Backup| is_past(backup) && !catalog.is_pending(&backup.id);
        let members = Members::new(own().filter(|backup| is_confirmed(backup)));

        let mut volumes = BTreeMap::<_, Vec<_>>::new();
        for backup in own().filter(|backup| self.covers(backup) && is_past(backup)) {
            // A cluster whose log went back may have given the id to another volume.
            volumes
                .entry((backup.volume_key(), backup.manifest.generation))
                .or_default()
                .push(backup);
        }
        let mut expired = BTreeSet::new();
        for mut backups in volumes.into_values() {
            expired.extend(backups.iter().map(|backup| &backup.id));
            // A pending backup or an incomplete group may be kept, but must not displace a better one from its period.
            let mut kept = self.kept(&backups);
            backups.retain(|backup| is_confirmed(backup));
            kept.extend(self.kept(&backups));
            backups.retain(|backup| members.of(backup).is_ok());
            kept.extend(self.kept(&backups));
            for id in kept {
                expired.remove(id);
            }
        }
        let needed = catalog.needed_by_groups(Some(&self.mark), &BTreeSet::new(), &expired);
        expired.difference(&needed).map(|&id| id.clone()).collect()
    }

    /// Applies the calendar to one volume's backups. Of several backups of one snapshot, only the last counts.
    fn kept<'a>(&self, backups: &[&'a Backup]) -> Vec<&'a String> {
        let by_snapshot: BTreeMap<_, _> =
            backups.iter().map(|&backup| (backup.manifest.source.snapshot_id, backup)).collect();
        let times_ms: Vec<_> =
            by_snapshot.values().map(|backup| backup.manifest.source.snapshot_ms).collect();
        let verdicts = by_snapshot.into_values().zip(self.rules.kept(&self.zone, &times_ms));
        verdicts.filter_map(|(backup, is_kept)| is_kept.then_some(&backup.id)).collect()
    }
}
