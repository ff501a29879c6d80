//! Chooses the keys that open the backup of an encrypted volume.

use tidewater_backup::{Backup, Repository};

use crate::failure::Failure;

/// Gives each backup the newest key slots of its volume, so that a change of keys also applies to earlier backups.
pub(crate) async fn use_newest(
    repository: &Repository,
    backups: &mut [Backup],
) -> Result<(), Failure> {
    if backups.iter().all(|backup| backup.manifest.source.keys.is_none()) {
        return Ok(());
    }
    let catalog = repository.catalog().await?;
    for (id, _) in &catalog.damaged {
        eprintln!("warning: backup {id} is unreadable, so any newer keys in it are ignored");
    }
    for backup in backups {
        let newest = catalog.newest_slots(backup);
        if newest != backup.manifest.source.keys {
            eprintln!(
                "note: the volume's keys have changed since backup {}; using those of its latest backup",
                backup.id
            );
            backup.manifest.source.keys = newest;
        }
    }
    Ok(())
}
