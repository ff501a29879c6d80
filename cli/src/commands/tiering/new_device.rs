//! `tidewater device add`.

use tidewater_join::{AddDeviceArgs, AddedDevice, NewDevice};
use tidewater_proto::rpc;

use crate::{commands::Context, failure::Failure, output::item};

item! {
    "AddedDevice" for AddedDevice, |self, _|
    name: self.name;
    "NAME" => self.name,
    "TIER" => self.tier,
    "PATH" => self.path.display().to_string(),
    "REPLACES" => self.replaces.as_deref().unwrap_or("-"),
}

pub(super) async fn run(context: &Context, args: &AddDeviceArgs) -> Result<(), Failure> {
    let device = NewDevice::check(args)?;
    if let Some(name) = device.replaces()
        && let Some(risk) = risk(context, &device).await
    {
        context.confirm(&format!(
            "Device {name} may hold the last replica of a segment: {risk}. Discard its data?"
        ))?;
    }
    context.output.one(&device.add()?)
}

/// The reason to ask before a device is given up. A dead device whose segments are all active needs no question.
async fn risk(context: &Context, device: &NewDevice) -> Option<String> {
    if device.replaces_readable_device() {
        return Some("its disk still works, so drain it first".to_owned());
    }
    match context.cluster.get_health(rpc::Empty {}).await {
        Ok(report) => {
            let is_blocked = report.groups.iter().any(|group| group.code == "SEGMENT_INACTIVE");
            is_blocked.then(|| "`health` reports SEGMENT_INACTIVE".to_owned())
        }
        Err(error) => Some(format!("the cluster's health is unknown ({error})")),
    }
}
