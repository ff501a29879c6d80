//! Checks on the name of a volume that a restore or an import creates.

use tidewater_client::{Cluster, MetaCode, rpc};

use crate::failure::{Code, Failure};

pub(super) async fn check_free(cluster: &Cluster, name: &str) -> Result<(), Failure> {
    match cluster.get_volume(rpc::GetVolumeRequest { name: name.to_owned() }).await {
        Err(error) if error.code == MetaCode::NotFound => Ok(()),
        Err(error) => Err(error.into()),
        Ok(_) => Err(Failure::new(Code::Conflict, format!("volume {name} already exists"))
            .hint("this command never overwrites a volume; choose another name")),
    }
}

/// Fails if the complete volume has kept its temporary name.
pub(super) fn check_named(volume: &rpc::Volume, name: &str) -> Result<(), Failure> {
    if volume.name == name {
        return Ok(());
    }
    Err(Failure::new(Code::Conflict, format!("volume {name} was created meanwhile"))
        .hint(format!("the data is complete; rename the volume {}", volume.name)))
}
