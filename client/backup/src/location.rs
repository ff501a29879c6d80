//! Opens the directory or S3 bucket that holds a repository.

use std::{
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use object_store::{
    BackoffConfig, ClientOptions, ObjectStore, RetryConfig, StaticCredentialProvider,
    aws::{AmazonS3Builder, AwsCredential},
    local::LocalFileSystem,
    prefix::PrefixStore,
};

use crate::{Error, ErrorKind};

/// Long enough for all concurrent uploads to share a link of 1 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(3);
/// With ten retries, a request outlasts an outage of several seconds.
const FIRST_BACKOFF: Duration = Duration::from_millis(400);

/// Where a repository is.
#[derive(Debug)]
pub struct Location {
    /// Repository: a directory, or `s3://BUCKET/PREFIX` with credentials in `AWS_ACCESS_KEY_ID` and
    /// `AWS_SECRET_ACCESS_KEY`
    pub repo: String,
    /// URL of an S3-compatible server [default: Amazon S3 in `AWS_REGION`]
    pub s3_endpoint: Option<String>,
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

fn usage(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

impl Location {
    /// Names a repository, and optionally its S3 server.
    pub fn new(repo: &str, s3_endpoint: Option<&str>) -> Self {
        Self { repo: repo.to_owned(), s3_endpoint: s3_endpoint.map(str::to_owned) }
    }

    /// The repository's directory, unless it is remote.
    pub(crate) fn directory(&self) -> Option<PathBuf> {
        let path = self.repo.strip_prefix("file://").unwrap_or(&self.repo);
        (!path.contains("://") && !path.starts_with("s3:") && !path.is_empty()).then(|| path.into())
    }

    pub(crate) fn connect(&self, create: bool) -> Result<Arc<dyn ObjectStore>, Error> {
        match (self.directory(), self.repo.strip_prefix("s3://")) {
            (Some(directory), _) => local(&directory, create),
            (None, Some(path)) => self.s3(path),
            (None, None) => Err(usage(format!("unsupported repository {:?}", self.repo))
                .hint("use a directory or s3://BUCKET/PREFIX")),
        }
    }

    fn s3(&self, path: &str) -> Result<Arc<dyn ObjectStore>, Error> {
        let is_name = |text: &str| {
            !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
        };
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let prefix = object_store::path::Path::parse(prefix).ok().filter(|_| is_name(bucket));
        let prefix =
            prefix.ok_or_else(|| usage(format!("invalid bucket or prefix in {:?}", self.repo)))?;
        let keys = variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY"));
        let (key_id, secret_key) = keys.ok_or_else(|| {
            usage(format!("no credentials for {}", self.repo)).hint(
                "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; profiles and instance roles are not used",
            )
        })?;
        let token = variable("AWS_SESSION_TOKEN");
        let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        // The client panics on values that do not fit in a header or URL.
        let is_header = |text: &String| text.chars().all(|c| c.is_ascii_graphic());
        if !is_name(&region) || !token.iter().chain([&key_id]).all(is_header) {
            return Err(usage(
                "AWS_ACCESS_KEY_ID, AWS_SESSION_TOKEN or AWS_REGION has invalid characters",
            ));
        }
        #[expect(deprecated, reason = "ring is the only provider in the build")]
        let provider = rustls::crypto::ring::default_provider();
        // Fails only if a provider is already installed.
        provider.install_default().ok();
        // Without an explicit provider, the client would query the instance metadata service.
        let credentials =
            StaticCredentialProvider::new(AwsCredential { key_id, secret_key, token });
        let backoff = BackoffConfig { init_backoff: FIRST_BACKOFF, ..BackoffConfig::default() };
        let mut builder = AmazonS3Builder::new()
            .with_credentials(Arc::new(credentials))
            .with_bucket_name(bucket)
            .with_region(region)
            .with_client_options(ClientOptions::new().with_timeout(REQUEST_TIMEOUT))
            .with_retry(RetryConfig { backoff, ..RetryConfig::default() });
        if let Some(endpoint) = &self.s3_endpoint {
            let url = reqwest::Url::parse(endpoint).ok();
            let url = url.filter(|url| matches!(url.scheme(), "http" | "https"));
            let url =
                url.ok_or_else(|| usage("the S3 endpoint must be an http:// or https:// URL"))?;
            builder = builder.with_allow_http(url.scheme() == "http").with_endpoint(url);
        }
        let store =
            builder.build().map_err(|e| Error::storage(format!("create the S3 client: {e}")))?;
        Ok(Arc::new(PrefixStore::new(store, prefix)))
    }
}

fn local(directory: &Path, create: bool) -> Result<Arc<dyn ObjectStore>, Error> {
    let name = directory.display();
    if create {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(directory);
        created.map_err(|e| Error::storage(format!("create the repository {name}: {e}")))?;
    } else if !directory.is_dir() {
        return Err(Error::new(ErrorKind::NotFound, format!("repository {name} does not exist")));
    }
    let store = LocalFileSystem::new_with_prefix(directory)
        .map_err(|e| Error::storage(format!("open {name}: {e}")))?;
    Ok(Arc::new(store.with_fsync(true)))
}
