//! `volume retire`. The meta leader deletes the volume later.

use tidewater_client::Reason;
use tidewater_proto::{
    ids::VolumeId,
    rpc,
    template::{former_name, retired_name},
};

use super::{Context, volume};
use crate::failure::{Code, Failure};

const STOP_HOLDER: &str = "stop the holder; `tidewater attach list` shows its host";

pub(super) async fn retire(context: &Context, name: String) -> Result<(), Failure> {
    let cluster = &context.cluster;
    let row = volume::get(context, &name).await?;
    if former_name(&name, VolumeId(row.id)).is_some() {
        return volume::show(context, &row);
    }
    let request = rpc::ListSnapshotsRequest { volume: name.clone() };
    let snapshots = cluster.list_snapshots(request).await?.snapshots;
    if snapshots.iter().all(|snapshot| snapshot.clones.is_empty()) {
        let message = format!("volume {name:?} is not a template: it has no clones");
        return Err(Failure::new(Code::Conflict, message)
            .hint("check the name; `tidewater volume delete` removes an ordinary volume"));
    }
    if let Some(holder) = row.attachments.iter().find(|holder| holder.snapshot == 0) {
        let message = format!("volume {name:?} is attached by program {:?}", holder.program);
        return Err(Failure::new(Code::Conflict, message).hint(STOP_HOLDER));
    }
    context.confirm(&format!(
        "Retire volume {name}, and move it to the trash with its snapshots once it has no clones?"
    ))?;
    let to = retired_name(&name, VolumeId(row.id));
    let request = rpc::RenameVolumeRequest { name, to, volume_id: row.id, force: false };
    match cluster.rename_volume(request).await {
        Err(error) if error.reason == Reason::HarmfulRename => {
            Err(Failure::from(error).hint(STOP_HOLDER))
        }
        retired => volume::show(context, &retired?),
    }
}

/// The default name of a volume that leaves the trash. Under its retired name, it would be deleted again.
pub(super) fn restored_name(volume: &rpc::Volume) -> String {
    former_name(&volume.name, VolumeId(volume.id)).unwrap_or(&volume.name).to_owned()
}
