//! Clusters under TLS: roles, NBD, and the life of certificates.

mod agent;
mod authorities;
mod callers;
mod calls;
mod certificates;
mod clocks;
mod forwarding;
mod frames;
mod gates;
mod grants;
mod holders;
mod host_tokens;
mod join;
mod library;
mod nbd;
mod private_files;
mod renewal;
mod revocation;
mod site;
mod transition;

use self::{callers::Callers, site::Site};

#[test]
fn every_call_and_frame_is_allowed_only_to_its_roles() {
    let mut site = Site::new(1, 1);
    let callers = Callers::new(&site);
    site.start_all("require");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    tokio::task::LocalSet::new().block_on(&runtime.expect("a runtime"), async {
        let objects = calls::prepare(&site, &callers).await;
        frames::check(&site, &callers, &objects).await;
        frames::check_read_only(&site, &callers, &objects).await;
        calls::check_read_only(&site, &callers, &objects).await;
        calls::check(&site, &callers, &objects).await;
    });
}
