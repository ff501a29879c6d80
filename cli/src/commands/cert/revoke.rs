//! `tidewater cert revoke`. It succeeds only if the revocation is in effect, or `--no-publish` was given.

use std::path::Path;

use tidewater_ca::{Authority, Certificate, Selection, parse_serial};
use tidewater_client::Reason;
use tidewater_proto::tls::CRL_FILE;

use super::{
    online,
    publish::{Publisher, Unpublished},
};
use crate::{
    failure::{Code, Failure},
    output::Output,
};

pub(super) fn print(
    output: Output,
    mut revoked: Vec<Certificate>,
    published: bool,
) -> Result<(), Failure> {
    if revoked.iter().any(|certificate| certificate.expires.is_empty()) {
        eprintln!(
            "warning: this CA has no record of the serial number; check it for typing errors"
        );
    }
    for certificate in &mut revoked {
        certificate.published = Some(published);
    }
    output.list(&revoked)
}

/// The certificates of this name in the cluster's records, which the CA's directory may lack.
fn issued_by_cluster(publisher: &Publisher<'_>, name: &str, no_publish: bool) -> Vec<Certificate> {
    let listed = (!no_publish).then(|| online::list(publisher).ok()).flatten();
    let Some(mut listed) = listed else {
        eprintln!(
            "warning: certificates that the cluster itself issued to this name are not included; revoke them without --ca"
        );
        return Vec::new();
    };
    listed.retain(|certificate| certificate.name == name);
    listed
}

fn add_to_list(
    authority: &Authority,
    selection: &Selection,
    from_cluster: Vec<Certificate>,
) -> Result<Vec<Certificate>, Failure> {
    let mut revoked = match authority.revoke(selection) {
        Err(failure) if failure.code == Code::NotFound && !from_cluster.is_empty() => Vec::new(),
        revoked => revoked?,
    };
    for certificate in from_cluster {
        if revoked.iter().all(|known| known.serial != certificate.serial) {
            authority.revoke(&Selection::Serial(parse_serial(&certificate.serial)?))?;
            revoked.push(Certificate { state: "revoked", ..certificate });
        }
    }
    Ok(revoked)
}

pub(super) fn with_authority(
    output: Output,
    publisher: &Publisher<'_>,
    ca: &Path,
    selection: &Selection,
    no_publish: bool,
) -> Result<(), Failure> {
    let authority = Authority::open(ca)?;
    let from_cluster = match selection {
        Selection::Name(name) if authority.has_delegated()? => {
            issued_by_cluster(publisher, name, no_publish)
        }
        _ => Vec::new(),
    };
    let before = authority.list_file()?;
    let revoked = add_to_list(&authority, selection, from_cluster)?;
    let after = authority.list_file()?;
    // Publishing opens the directory again, which waits for this lock.
    drop(authority);
    let not_in_effect = "the revocation is NOT in effect, because the cluster has not received it";
    let advice = format!(
        "run `tidewater cert publish --ca {}`, or copy {} to every TLS directory",
        ca.display(),
        ca.join(CRL_FILE).display()
    );
    if no_publish {
        eprintln!("warning: {not_in_effect}: --no-publish was given\nhint: {advice}");
        return print(output, revoked, false);
    }
    match publisher.after_revoking(ca) {
        Ok(()) => print(output, revoked, true),
        Err(Unpublished { failure, reason: Reason::QuorumLockout }) => {
            // `cert issue` copies the list, so a refused one would reach the servers after all.
            Authority::open(ca)?.restore_list_file(before, after.as_deref())?;
            Err(failure.hint(
                "nothing was revoked; repeat this command afterwards, with --serial or --cert",
            ))
        }
        Err(Unpublished { failure, .. }) => {
            print(output, revoked, false)?;
            let message = format!("{not_in_effect}: {failure}");
            Err(Failure { message, ..failure }.hint(advice))
        }
    }
}
