//! The arguments that name a repository and select backups.

use std::{
    ffi::OsString,
    path::Path,
    sync::{
        Arc, OnceLock,
        mpsc::{self, RecvTimeoutError},
    },
    time::Duration,
};

use futures::future::LocalBoxFuture;
use tidewater_backup::{Error, ErrorKind, Repository, Retention, Secret, SecretKind};

use crate::{output::escaped, units::Span};

const NOTICE_DELAY: Duration = Duration::from_secs(3);
/// Limits the wait for an S3 server that this host may be unable to reach.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const KEY_FILE: &str = "TIDEWATER_BACKUP_KEY_FILE";
pub(crate) const PASSPHRASE_FILE: &str = "TIDEWATER_BACKUP_PASSPHRASE_FILE";
/// Has no flag, because other users can read a process's arguments.
const PASSPHRASE: &str = "TIDEWATER_BACKUP_PASSPHRASE";

/// Where a repository is, and its key.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Location {
    /// Repository: a directory, or `s3://BUCKET/PREFIX` with credentials in `AWS_ACCESS_KEY_ID` and
    /// `AWS_SECRET_ACCESS_KEY`
    #[arg(long, env = "TIDEWATER_BACKUP_REPO", value_name = "LOCATION")]
    pub(crate) repo: String,
    /// URL of an S3-compatible server [default: `AWS_ENDPOINT_URL`, or else Amazon S3 in `AWS_REGION`]
    #[arg(long, env = "AWS_ENDPOINT_URL_S3", value_name = "URL")]
    pub(crate) s3_endpoint: Option<String>,
    /// Key of an encrypted repository: a file of at least 32 random bytes. A new repository is encrypted with it
    #[arg(long, env = KEY_FILE, hide_env_values = true, value_name = "FILE")]
    key_file: Option<OsString>,
    /// Like --key-file, but the file holds a passphrase [default: the value of `TIDEWATER_BACKUP_PASSPHRASE`]
    #[arg(long, env = PASSPHRASE_FILE, hide_env_values = true, value_name = "FILE")]
    passphrase_file: Option<OsString>,
    /// A pipe can be read only once, whereas a file is read each time so that it can be replaced.
    #[arg(skip)]
    piped: Arc<OnceLock<Secret>>,
}

fn read_secret(option: &str, kind: SecretKind, path: &Path) -> Result<Secret, Error> {
    Secret::read(kind, path).map_err(|mut error| {
        error.message = format!("{option}: {}", error.message);
        error
    })
}

impl Location {
    /// The inverse of [`Self::address`], with the key that the environment names.
    pub(crate) fn at(address: &str) -> Self {
        let on_server = address.rsplit_once(" at ").filter(|_| address.starts_with("s3://"));
        Self {
            repo: on_server.map_or(address, |(repo, _)| repo).to_owned(),
            s3_endpoint: on_server.map(|(_, url)| url.to_owned()),
            key_file: std::env::var_os(KEY_FILE),
            passphrase_file: std::env::var_os(PASSPHRASE_FILE),
            piped: Arc::default(),
        }
    }

    /// Takes the key from the flags of another command, if they are given.
    pub(crate) fn with_key_files(
        self,
        key_file: Option<OsString>,
        passphrase_file: Option<OsString>,
    ) -> Self {
        Self {
            key_file: key_file.or(self.key_file),
            passphrase_file: passphrase_file.or(self.passphrase_file),
            ..self
        }
    }

    /// Opens an existing repository for a command whose main work is elsewhere.
    pub(crate) async fn open_promptly(&self) -> Result<Repository, Error> {
        let opened = tokio::time::timeout(OPEN_TIMEOUT, Box::pin(self.open(false))).await;
        opened
            .map_err(|_| Error::new(ErrorKind::Storage, format!("{} does not answer", self.repo)))?
    }

    pub(super) fn resolve(&self) -> tidewater_backup::Location {
        tidewater_backup::Location::new(&self.repo, self.s3_endpoint.as_deref())
    }

    /// The name under which the cluster records the repository.
    pub(crate) fn address(&self) -> Result<String, Error> {
        self.resolve().address()
    }

    /// Calls [`Self::open`] on behalf of the library.
    pub(crate) fn opener(
        &self,
    ) -> impl Fn(bool) -> LocalBoxFuture<'static, Result<Repository, Error>> + use<> {
        let location = self.clone();
        move |create| {
            let location = location.clone();
            Box::pin(async move { location.open(create).await })
        }
    }

    pub(crate) async fn open(&self, create: bool) -> Result<Repository, Error> {
        let secret = self.secret()?;
        // A script's failed lookup of a key file must not create an unencrypted repository.
        let empty = [KEY_FILE, PASSPHRASE_FILE].into_iter().find(|variable| {
            secret.is_none() && std::env::var_os(variable).is_some_and(|path| path.is_empty())
        });
        let location = self.resolve().with_secret(secret);
        // A thread, because a dead mount blocks this task. Dropping the sender ends it.
        let (_opening, opened) = mpsc::channel::<()>();
        let notice = format!("waiting for repository {}\n", escaped(&self.repo));
        std::thread::spawn(move || {
            if opened.recv_timeout(NOTICE_DELAY) == Err(RecvTimeoutError::Timeout) {
                // Holding the lock of a full standard error would stall a schedule's log.
                rustix::io::write(std::io::stderr(), notice.as_bytes()).ok();
            }
        });
        let may_create = create && empty.is_none();
        let mounted = if may_create { self.check_mounted() } else { Ok(()) };
        match (Repository::open(&location, may_create && mounted.is_ok()).await, empty) {
            (Err(error), None) if error.kind == ErrorKind::NotFound => mounted.and(Err(error)),
            (Err(error), Some(variable)) if error.kind == ErrorKind::NotFound => {
                let message = format!(
                    "{error}, and {variable} is set, but empty; name a file, or unset the variable for an \
                     unencrypted repository"
                );
                Err(Error::new(ErrorKind::Invalid, message))
            }
            (opened, _) => opened,
        }
    }

    /// Fails if a new repository would be on the file system below an unmounted disk.
    pub(crate) fn check_mounted(&self) -> Result<(), Error> {
        let address = self.address()?;
        let Some(point) = tidewater_join::unmounted_above(std::path::Path::new(&address)) else {
            return Ok(());
        };
        let message = format!(
            "cannot create repository {address}: /etc/fstab lists {}, but it is not mounted",
            point.display()
        );
        let mut error = Error::new(ErrorKind::NotFound, message);
        error.hint = Some("mount the disk, or remove its line from /etc/fstab".to_owned());
        Err(error)
    }

    /// Takes the secret from a flag, or else from a variable. An empty flag or passphrase is an error.
    pub(crate) fn secret(&self) -> Result<Option<Secret>, Error> {
        if let Some(secret) = self.piped.get() {
            return Ok(Some(secret.clone()));
        }
        let passphrase = std::env::var_os(PASSPHRASE);
        let options = [
            (&self.key_file, "--key-file", KEY_FILE, SecretKind::KeyFile),
            (&self.passphrase_file, "--passphrase-file", PASSPHRASE_FILE, SecretKind::Passphrase),
            (&passphrase, "", PASSPHRASE, SecretKind::Passphrase),
        ];
        let mut flags = Vec::new();
        let mut variables = Vec::new();
        for (value, flag, variable, kind) in options {
            match value {
                Some(text) if std::env::var_os(variable) != *value => {
                    flags.push((flag, kind, text));
                }
                Some(text) if !text.is_empty() => variables.push((variable, kind, text)),
                _ => {}
            }
        }
        let invalid = |message: String| Err(Error::new(ErrorKind::Invalid, message));
        let given = if flags.is_empty() { variables } else { flags };
        match given[..] {
            [] if passphrase.is_some() => invalid(format!("{PASSPHRASE} is set, but empty")),
            [] => Ok(None),
            [(PASSPHRASE, kind, text)] => Secret::new(kind, text.as_encoded_bytes()).map(Some),
            [(option, kind, path)] => {
                let secret = read_secret(option, kind, Path::new(path))?;
                if !Path::new(path).is_file() {
                    self.piped.get_or_init(|| secret.clone());
                }
                Ok(Some(secret))
            }
            [(one, ..), (other, ..), ..] => invalid(format!("give either {one} or {other}")),
        }
    }
}

/// Selects the backups to remove. The default removes none.
#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("rule").multiple(true)))]
pub(super) struct RetentionArgs {
    /// Keep the newest N backups of each volume, and remove the others
    #[arg(long, value_name = "N", group = "rule", value_parser = clap::value_parser!(u32).range(1..))]
    keep_last: Option<u32>,
    /// Keep backups younger than this, and each volume's newest backup; remove the others
    #[arg(long, value_name = "DURATION", group = "rule")]
    keep_within: Option<Span>,
    /// Apply --keep-last and --keep-within only to this volume
    #[arg(long, requires = "rule")]
    volume: Option<String>,
    /// Remove this backup, even if a schedule or a policy keeps it or no other is intact; may be repeated
    #[arg(long = "backup", value_name = "ID")]
    backups: Vec<String>,
}

impl From<RetentionArgs> for Retention {
    fn from(args: RetentionArgs) -> Self {
        let mut retention = Self::default();
        retention.keep_last = args.keep_last;
        retention.keep_within = args.keep_within.map(|Span(span)| span);
        retention.volume = args.volume;
        retention.backups = args.backups;
        retention
    }
}
