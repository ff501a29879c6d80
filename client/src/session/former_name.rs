//! Recognises the attachments and handovers of this host that are recorded under the kernel's host name, which is the
//! only name that release 0.4.0 used.
//!
//! The name merely selects the candidates. The leader still refuses to replace a holder on another machine.

use tidewater_proto::{
    host_name,
    meta_client::{MetaClient, MetaError},
    rpc::{self, meta_client::MetaClient as Stub},
};

use super::environment::ATTACH;
use crate::open::{Holder, Open};

/// Returns the holder under the kernel's host name, if `volume` has an attachment or a handover under that name.
pub(super) async fn find(
    meta: &MetaClient,
    volume: &str,
    options: &Open,
) -> Result<Option<Holder>, MetaError> {
    let kernel = host_name::of_kernel();
    let uses_name = options.conflicts.take_over_own || options.conflicts.accepts_handover;
    if kernel == options.holder.host || !uses_name || options.intent.resumes() {
        return Ok(None);
    }
    // The attachments of `VOLUME@SNAPSHOT` are listed with its volume.
    for name in [Some(volume), volume.rsplit_once('@').map(|(name, _)| name)].into_iter().flatten()
    {
        let call = |mut stub: Stub<_>| {
            let request = rpc::GetVolumeRequest { name: name.to_owned() };
            async move { stub.get_volume(request).await }
        };
        match meta.call(ATTACH, call).await {
            Ok(found) => return Ok(choose(&options.holder, &kernel, &found.attachments)),
            Err(error) if error.is_transient() => return Err(error),
            // The attach reports a missing volume or grant.
            Err(_) => {}
        }
    }
    Ok(None)
}

fn choose(holder: &Holder, kernel: &str, attachments: &[rpc::Attachment]) -> Option<Holder> {
    let mut former = Holder { host: kernel.to_owned(), ..holder.clone() };
    // Listings prefer the topology's host to the holder's, so they still show the host's current name.
    if former.topology.host.is_empty() {
        former.topology.host.clone_from(&holder.host);
    }
    let on_kernel_name = |row: &&rpc::Attachment| {
        let label = row.topology.as_ref().map_or("", |topology| topology.host.as_str());
        row.host == kernel && (label.is_empty() || label == former.topology.host)
    };
    let earlier: Vec<_> = attachments.iter().filter(on_kernel_name).collect();
    let is_announced = attachments.iter().any(|row| row.handover_to.eq_ignore_ascii_case(kernel));
    // A gateway may have attributed its exclusive attachment to another program.
    let hformercurrent = attachments.iter().any(|row| {
        row.host == holder.host
            && (row.program == holder.program || row.mode() == rpc::AttachMode::Exclusive)
    });
    // A raw device's instance is the host's name by default.
    if holder.instance == holder.host && earlier.iter().any(|row| row.instance == kernel) {
        kernel.clone_into(&mut former.instance);
    }
    ((is_announced || !earlier.is_empty()) && !hformercurrent).then_some(former)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attachment(host: &str, label: &str, handover_to: &str) -> rpc::Attachment {
        rpc::Attachment {
            program: "vm".into(),
            instance: host.into(),
            host: host.into(),
            topology: Some(rpc::Topology { host: label.into(), ..Default::default() }),
            handover_to: handover_to.into(),
            ..Default::default()
        }
    }

    #[test]
    fn kernel_name_is_used_only_to_continue_what_wformerrecorded_under_it() {
        let holder = Holder {
            program: "vm".into(),
            instance: "joined".into(),
            host: "joined".into(),
            ..Holder::default()
        };
        for (attachments, expected) in [
            (vec![], None),
            (vec![attachment("other", "", "joined")], None),
            (vec![attachment("kernel", "", "")], Some("kernel kernel joined")),
            (vec![attachment("kernel", "joined", "")], Some("kernel kernel joined")),
            (vec![attachment("other", "", "KERNEL")], Some("kernel joined joined")),
            // Another host has joined under this kernel's name.
            (vec![attachment("kernel", "kernel", "")], None),
            (vec![attachment("kernel", "", ""), attachment("joined", "", "")], None),
        ] {
            let chosen = choose(&holder, "kernel", &attachments).map(|former| {
                format!("{} {} {}", former.host, former.instance, former.topology.host)
            });
            assert_eq!(chosen.as_deref(), expected, "{attachments:?}");
        }
    }
}
