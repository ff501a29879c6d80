//! A repository's files under a prefix of an S3 bucket.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{
    Certificate, ClientOptions, ObjectStore as _, ObjectStoreExt as _, RetryConfig,
    StaticCredentialProvider,
    aws::{AmazonS3, AmazonS3Builder, AwsCredential, Checksum},
    client::{HttpConnector as _, ReqwestConnector},
    list::{PaginatedListOptions, PaginatedListStore as _},
    path::Path,
};

use super::{
    Entry, file_name,
    signature::Signer,
    transport::{Fault, NO_TOKEN, Retries, Transport},
};
use crate::{CONCURRENCY, Error, ErrorKind};

/// Long enough for all concurrent uploads to share a link of 1 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(3);

pub(crate) struct BucketConfig {
    /// The repository's location, for messages.
    pub(crate) name: String,
    pub(crate) bucket: String,
    pub(crate) prefix: Path,
    pub(crate) region: String,
    pub(crate) key_id: String,
    pub(crate) secret_key: String,
    pub(crate) token: Option<String>,
    pub(crate) endpoint: Option<reqwest::Url>,
    /// If not empty, replaces the system's authorities.
    pub(crate) authorities: Vec<Certificate>,
}

#[derive(Debug)]
pub(crate) struct Bucket {
    name: String,
    /// Empty, or ending in `/`.
    prefix: String,
    /// Sends checksums with uploads, as Object Lock requires, and deletes in batches.
    full: AmazonS3,
    /// Does neither, for servers that lack these features.
    basic: AmazonS3,
    lacks_checksums: AtomicBool,
    lacks_batches: AtomicBool,
    unanswered: Arc<AtomicU64>,
}

impl Bucket {
    pub(crate) fn connect(config: &BucketConfig) -> Result<Self, Error> {
        let unusable = |error: object_store::Error| {
            let message = format!("cannot create the S3 client: {}", Fault::of(&error));
            Error::new(ErrorKind::Invalid, message)
        };
        #[expect(deprecated, reason = "ring is the only provider in the build")]
        let provider = rustls::crypto::ring::default_provider();
        // Fails only if a provider is already installed.
        provider.install_default().ok();
        let options = ClientOptions::new()
            .with_timeout(REQUEST_TIMEOUT)
            .with_allow_http(config.endpoint.as_ref().is_some_and(|url| url.scheme() == "http"))
            .with_no_system_certificates(!config.authorities.is_empty());
        let options =
            config.authorities.iter().cloned().fold(options, ClientOptions::with_root_certificate);
        let client = ReqwestConnector::default().connect(&options).map_err(unusable)?;
        let unanswered = Arc::new(AtomicU64::new(0));
        let signer = Arc::new(Signer::new(&config.key_id, &config.secret_key, &config.region));
        // Without an explicit provider, the client would query the instance metadata service.
        let credentials = StaticCredentialProvider::new(AwsCredential {
            key_id: config.key_id.clone(),
            secret_key: config.secret_key.clone(),
            token: config.token.clone(),
        });
        let mut builder = AmazonS3Builder::new()
            .with_credentials(Arc::new(credentials))
            .with_bucket_name(&config.bucket)
            .with_region(&config.region)
            .with_client_options(options)
            .with_http_connector(Transport { client, signer, unanswered: Arc::clone(&unanswered) })
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        if let Some(url) = &config.endpoint {
            builder = builder.with_endpoint(url.as_str());
        }
        let prefix: &str = config.prefix.as_ref();
        Ok(Self {
            name: config.name.clone(),
            prefix: if prefix.is_empty() { String::new() } else { format!("{prefix}/") },
            basic: builder.clone().with_disable_bulk_delete(true).build().map_err(unusable)?,
            full: builder.with_checksum_algorithm(Checksum::SHA256).build().map_err(unusable)?,
            lacks_checksums: AtomicBool::new(false),
            lacks_batches: AtomicBool::new(false),
            unanswered,
        })
    }

    fn key(&self, path: &str) -> Path {
        Path::parse(format!("{}{path}", self.prefix)).expect("the prefix and the path are valid")
    }

    fn failed(&self, verb: &str, path: &str, fault: &Fault) -> Error {
        let kind = match fault.code.as_str() {
            "NoSuchBucket" => ErrorKind::NotFound,
            _ if fault.is_refusal() => ErrorKind::Refused,
            _ => ErrorKind::Storage,
        };
        let hint = match fault.status {
            _ if fault.is_untrusted => {
                "set AWS_CA_BUNDLE to the certificate of the server's authority"
            }
            _ if fault.code == "RequestTimeTooSkewed" => "correct this host's clock",
            _ if fault.is_transient() => {
                "retries failed too; run the command again when the server has recovered"
            }
            Some(401 | 403) => "check the credentials and the bucket's policy",
            _ => "check the bucket's name, AWS_REGION and the S3 endpoint",
        };
        let message = format!("cannot {verb} {path} in repository {}: {fault}", self.name);
        Error::new(kind, message).hint(hint)
    }

    /// Maps a missing file to `None`.
    fn found<T>(&self, path: &str, result: object_store::Result<T>) -> Result<Option<T>, Error> {
        match result.map_err(|error| Fault::of(&error)) {
            Ok(found) => Ok(Some(found)),
            Err(fault) if fault.is_missing_key() => Ok(None),
            Err(fault) => Err(self.failed("read", path, &fault)),
        }
    }

    pub(super) fn unanswered(&self) -> u64 {
        self.unanswered.load(Ordering::SeqCst)
    }

    pub(super) async fn get(&self, path: &str, bytes_max: u64) -> Result<Option<Bytes>, Error> {
        let content = async { self.full.get(&self.key(path)).await?.bytes().await };
        let content = self.found(path, content.await)?;
        Ok(content.map(|content| content.slice(..content.len().min(bytes_max as usize))))
    }

    pub(super) async fn exists(&self, path: &str) -> Result<bool, Error> {
        Ok(self.found(path, self.full.head(&self.key(path)).await)?.is_some())
    }

    pub(super) async fn put(&self, path: &str, content: Vec<u8>) -> Result<(), Error> {
        let key = self.key(path);
        let content = Bytes::from(content);
        if !self.lacks_checksums.load(Ordering::Relaxed) {
            let Err(error) = self.full.put(&key, content.clone().into()).await else {
                return Ok(());
            };
            let fault = Fault::of(&error);
            if fault.is_transient() || !matches!(fault.status, Some(400 | 501)) {
                return Err(self.failed("write", path, &fault));
            }
        }
        let result = self.basic.put(&key, content.into()).await;
        result.map_err(|error| self.failed("write", path, &Fault::of(&error)))?;
        self.lacks_checksums.store(true, Ordering::Relaxed);
        Ok(())
    }

    pub(super) async fn delete(&self, paths: &[String]) -> Result<Vec<String>, Error> {
        let mut remaining = paths.to_vec();
        let mut refused = Vec::new();
        let mut retries = Retries::new();
        while remaining.len() > 1 && !self.lacks_batches.load(Ordering::Relaxed) {
            let keys: Vec<_> = remaining.iter().map(|path| Ok(self.key(path))).collect();
            let results = self.full.delete_stream(stream::iter(keys).boxed());
            let Err(error) = results.try_collect::<Vec<_>>().await else { return Ok(refused) };
            let fault = Fault::of(&error);
            // A key's prefix may be escaped, but the file names of a batch are plain and distinct.
            let path_of = |key: &str| remaining.iter().find(|p| file_name(p) == file_name(key));
            if fault.keys.is_empty() || fault.keys.iter().any(|(key, _)| path_of(key).is_none()) {
                // Servers reject batches in many ways. If the cause is another, single deletions report it.
                self.lacks_batches.store(true, Ordering::Relaxed);
                break;
            }
            let mut failed = Vec::new();
            for (key, fault) in fault.keys.iter().filter(|(_, fault)| !fault.is_missing_key()) {
                let list = if fault.is_refusal() { &mut refused } else { &mut failed };
                list.extend(path_of(key).cloned());
            }
            remaining = failed;
            if remaining.is_empty() || !retries.wait().await {
                break;
            }
        }
        for group in remaining.chunks(CONCURRENCY) {
            let delete = |path: &String| {
                let key = self.key(path);
                async move { self.basic.delete(&key).await }
            };
            let results = futures::future::join_all(group.iter().map(delete)).await;
            for (path, result) in group.iter().zip(results) {
                match result.map_err(|error| Fault::of(&error)) {
                    Err(fault) if fault.is_refusal() => refused.push(path.clone()),
                    Err(fault) if !fault.is_missing_key() => {
                        return Err(self.failed("delete", path, &fault));
                    }
                    _ => {}
                }
            }
        }
        Ok(refused)
    }

    /// Returns one page of a listing, and the token of the next.
    async fn page(
        &self,
        directory: &str,
        options: PaginatedListOptions,
    ) -> Result<(Vec<Entry>, Option<String>), Error> {
        let prefix = format!("{}{directory}/", self.prefix);
        let page = self.full.list_paginated(Some(&prefix), options).await;
        let page = page.map_err(|error| self.failed("list", directory, &Fault::of(&error)))?;
        let entries = page.result.objects.iter().filter_map(|object| {
            let key: &str = object.location.as_ref();
            Some(Entry {
                path: key.strip_prefix(&self.prefix)?.to_owned(),
                bytes: object.size,
                modified_ms: object.last_modified.timestamp_millis(),
            })
        });
        Ok((entries.collect(), page.page_token.filter(|token| !token.is_empty())))
    }

    pub(super) async fn scan(
        &self,
        directory: &str,
        mut visit: impl FnMut(Vec<Entry>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut options = PaginatedListOptions::default();
        let mut last = None::<String>;
        loop {
            let (entries, next) = self.page(directory, options.clone()).await?;
            let highest = entries.iter().map(|entry| &entry.path).max().cloned();
            // A server that ignores the request for the next page sends the first one again.
            let is_repeated = entries.iter().any(|entry| Some(&entry.path) == last.as_ref());
            let has_no_token = next.as_deref() == Some(NO_TOKEN);
            let is_stuck = if has_no_token {
                highest.is_none()
            } else {
                next.is_some() && next == options.page_token && highest.is_none()
            };
            if is_repeated || is_stuck {
                let message = format!(
                    "cannot list {directory} in repository {}: the server does not continue its truncated listing",
                    self.name
                );
                return Err(Error::new(ErrorKind::Storage, message)
                    .hint("use an S3 server that supports ListObjectsV2"));
            }
            visit(entries)?;
            last = highest.or(last);
            (options.page_token, options.offset) = match next {
                None => return Ok(()),
                Some(_) if has_no_token => {
                    (None, last.as_ref().map(|path| format!("{}{path}", self.prefix)))
                }
                token => (token, None),
            };
        }
    }

    pub(super) async fn list_after(
        &self,
        directory: &str,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Error> {
        let options = PaginatedListOptions {
            offset: Some(format!("{}{directory}/{name}", self.prefix)),
            max_keys: Some(limit),
            ..PaginatedListOptions::default()
        };
        let paths = self.page(directory, options).await?.0.into_iter().map(|entry| entry.path);
        Ok(paths.filter(|path| file_name(path) > name).take(limit).collect())
    }
}
