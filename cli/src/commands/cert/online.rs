//! The `cert` commands that use the cluster's issuer instead of a CA directory.

use std::path::{Path, PathBuf};

use tidewater_base::process::runtime;
use tidewater_ca::{Authority, Certificate, Delegation, Draft, Selection, read_lists};
use tidewater_client::Cluster;
use tidewater_join::{issue_into, refusal};
use tidewater_proto::{
    meta_client::MetaClient,
    rpc,
    tls::{
        self, CA_FILE, Credentials, Mode, Subscriber,
        renewal::{CertificateFile, Occasion, RenewalError},
    },
};

use super::publish::Publisher;
use crate::{
    failure::{Code, Failure},
    units::Span,
};

#[derive(Debug, clap::Args)]
pub(crate) struct DelegateArgs {
    /// Directory of the certificate authority
    #[arg(long, value_name = "DIR", required_unless_present = "from")]
    ca: Option<PathBuf>,
    /// Lifetime of the issuer (default: that of the CA)
    #[arg(long)]
    valid_for: Option<Span>,
    /// Write the issuer and its key to this file, and do not contact the cluster
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Send the issuer in this file, which --out has written
    #[arg(long, value_name = "FILE", conflicts_with_all = ["ca", "valid_for", "out"])]
    from: Option<PathBuf>,
}

fn own_credentials() -> Result<Credentials, Failure> {
    tls::current()?.ok_or_else(|| {
        Failure::new(Code::Usage, "this command needs a certificate to reach the cluster's issuer")
            .hint("give --tls-dir (or TIDEWATER_TLS_DIR), or work offline with --ca")
    })
}

fn connect(publisher: &Publisher<'_>) -> Result<Cluster, Failure> {
    own_credentials()?;
    publisher.cluster()
}

fn new_delegation(args: &DelegateArgs) -> Result<Delegation, Failure> {
    let Some(ca) = &args.ca else {
        return Delegation::load(args.from.as_deref().expect("clap requires --ca or --from"));
    };
    let mut authority = Authority::open(ca)?;
    if authority.permit_delegation()? {
        eprintln!(
            "warning: the CA's certificate forbade an intermediate CA, so it was signed again with the same key\n\
             hint: copy {} to the NBD clients that use TLS, or they will reject a gateway once it has renewed",
            ca.join(CA_FILE).display()
        );
    }
    authority.delegate(args.valid_for.map(|span| span.0))
}

pub(super) fn delegate(
    publisher: &Publisher<'_>,
    args: &DelegateArgs,
) -> Result<Certificate, Failure> {
    if let Some(out) = &args.out {
        let delegation = new_delegation(args)?;
        delegation.store(out)?;
        return Ok(delegation.describe());
    }
    let cluster = connect(publisher)
        .map_err(|failure| failure.hint("give an admin's --tls-dir, or write a file with --out"))?;
    runtime()?.block_on(async {
        // Signs nothing unless the cluster answers and the caller is an admin.
        cluster.get_issuer(rpc::Empty {}).await?;
        let delegation = new_delegation(args)?;
        tidewater_join::install_issuer(&cluster, &delegation).await?;
        Ok(delegation.describe())
    })
}

pub(super) fn issue(
    publisher: &Publisher<'_>,
    draft: Draft,
    out: &Path,
) -> Result<Certificate, Failure> {
    runtime()?.block_on(issue_into(&connect(publisher)?, draft, out))
}

pub(super) fn list(publisher: &Publisher<'_>) -> Result<Vec<Certificate>, Failure> {
    let listed = runtime()?.block_on(connect(publisher)?.list_certificates(rpc::Empty {}));
    Ok(listed.map_err(refusal)?.certificates.into_iter().map(Certificate::from).collect())
}

pub(super) fn revocation(selection: &Selection) -> Result<rpc::RevokeCertificatesRequest, Failure> {
    let mut request = rpc::RevokeCertificatesRequest::default();
    match selection {
        Selection::Name(name) => request.name.clone_from(name),
        Selection::Serial(serial) => request.serial = serial.clone().into(),
        Selection::File(path) => request.chain = read_lists(path)?.pem(),
    }
    Ok(request)
}

pub(super) fn revoke(
    publisher: &Publisher<'_>,
    selection: &Selection,
) -> Result<Vec<Certificate>, Failure> {
    let request = revocation(selection)?;
    let revoked = runtime()?.block_on(connect(publisher)?.revoke_certificates(request));
    let revoked = revoked.map_err(refusal)?.certificates;
    if revoked.is_empty() {
        return Err(Failure::new(Code::NotFound, "the cluster has no record of such a certificate")
            .hint("`tidewater cert list` shows the names; revoke other certificates with --ca, --serial or --cert"));
    }
    Ok(revoked.into_iter().map(Certificate::from).collect())
}

/// Renews the certificates of a TLS directory now: in the cluster, or with `ca` even after their expiry.
pub(super) fn renew(
    publisher: &Publisher<'_>,
    directory: Option<PathBuf>,
    ca: Option<&Path>,
) -> Result<Vec<Certificate>, Failure> {
    let directory = match directory {
        Some(directory) => directory,
        None => own_credentials()?.directory().to_owned(),
    };
    let mut files = CertificateFile::all_in(&directory);
    if files.is_empty() {
        return Err(Failure::new(
            Code::NotFound,
            format!("{} holds no readable certificate", directory.display()),
        ));
    }
    files.retain(|file| !file.is_link());
    if files.is_empty() {
        return Err(Failure::new(Code::Conflict, format!("the certificate in {} is a link", directory.display()))
            .hint("on a host, name its servers' TLS directory, which also holds the admin's and console's certificates"));
    }
    if let Some(ca) = ca {
        let authority = Authority::open(ca)?;
        return files.iter().map(|file| authority.renew(file)).collect();
    }
    let credentials = Credentials::load(&directory, Mode::Require)?;
    tls::install(Some(credentials.clone()));
    let meta = MetaClient::subscribed(publisher.endpoints, Subscriber::Client)?;
    let runtime = runtime()?;
    let mut renewed = Vec::new();
    for file in files {
        let path = file.path.display().to_string();
        let leaf = runtime.block_on(file.renew(&credentials, &meta, Occasion::Requested)).map_err(
            |error| match error {
                RenewalError::Cluster(error) => refusal(error),
                other => Failure::new(Code::Other, format!("cannot renew {path}: {other}")),
            },
        )?;
        renewed.push(Certificate::from(&leaf));
    }
    Ok(renewed)
}
