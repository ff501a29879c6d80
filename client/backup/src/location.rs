//! Parses the location of a repository, and the environment that configures S3.

use std::{
    collections::BTreeMap,
    fmt,
    io::Read as _,
    path::{Path, PathBuf},
};

use crate::{
    Error, ErrorKind, Secret,
    store::{Backend, Bucket, BucketConfig, Directory, Store},
};

/// Where a repository is.
pub struct Location {
    pub(crate) repo: String,
    pub(crate) s3_endpoint: Option<String>,
    /// The non-empty `AWS_*` variables.
    pub(crate) variables: BTreeMap<String, String>,
    pub(crate) secret: Option<Secret>,
}

/// Omits the credentials.
impl fmt::Debug for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Location").field("repo", &self.repo).finish_non_exhaustive()
    }
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
}

impl Location {
    /// Names a directory or `s3://BUCKET/PREFIX`. The `AWS_*` environment variables supply the other S3 settings.
    pub fn new(repo: &str, s3_endpoint: Option<&str>) -> Self {
        let text = |value: &str| Some(value.trim().to_owned()).filter(|value| !value.is_empty());
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            let name = name.into_string().ok().filter(|name| name.starts_with("AWS_"))?;
            Some((name, text(value.to_str()?)?))
        });
        Self {
            repo: repo.to_owned(),
            s3_endpoint: s3_endpoint.and_then(text),
            variables: variables.collect(),
            secret: None,
        }
    }

    /// With a secret, a new repository is encrypted, and an unencrypted one is refused.
    #[must_use]
    pub fn with_secret(self, secret: Option<Secret>) -> Self {
        Self { secret, ..self }
    }

    /// The location in a form that is the same for every process: an absolute path, or a bucket with its server. It
    /// contains no credentials.
    pub fn address(&self) -> Result<String, Error> {
        let address = if self.repo.starts_with("s3://") {
            let server = self.endpoint()?.map_or_else(String::new, |url| {
                let origin = url.origin().ascii_serialization();
                format!(" at {origin}{}", url.path().trim_end_matches('/'))
            });
            format!("{}{server}", self.repo.trim_end_matches('/'))
        } else {
            let path = std::path::absolute(self.repo.strip_prefix("file://").unwrap_or(&self.repo));
            let path =
                path.map_err(|_| invalid(format!("unsupported repository {:?}", self.repo)))?;
            path.components().collect::<PathBuf>().display().to_string()
        };
        Ok(address.replace(char::is_control, "?"))
    }

    /// The same location for a process with another working directory.
    pub(crate) fn into_absolute(mut self) -> Result<Self, Error> {
        let absolute = |path: &str| {
            let resolved = std::path::absolute(path).ok();
            let text = resolved.and_then(|path| path.into_os_string().into_string().ok());
            text.ok_or_else(|| invalid(format!("{path:?} has no absolute path in UTF-8")))
        };
        if !self.repo.starts_with("s3://") {
            self.repo = absolute(self.repo.strip_prefix("file://").unwrap_or(&self.repo))?;
            self.variables.clear();
        } else if let Some(bundle) = self.variables.get_mut("AWS_CA_BUNDLE") {
            *bundle = absolute(bundle)?;
        }
        Ok(self)
    }

    pub(crate) fn connect(&self, create: bool) -> Result<Store, Error> {
        if let Some(path) = self.repo.strip_prefix("s3://") {
            let bucket = Box::new(Bucket::connect(&self.bucket(path)?)?);
            return Ok(Store::new(&self.repo, Backend::Bucket(bucket)));
        }
        let path = self.repo.strip_prefix("file://").unwrap_or(&self.repo);
        if path.contains("://") || path.starts_with("s3:") || path.is_empty() {
            return Err(invalid(format!("unsupported repository {:?}", self.repo))
                .hint("use a directory or s3://BUCKET/PREFIX"));
        }
        let directory = Directory::open(Path::new(path), create)?;
        Ok(Store::new(&self.repo, Backend::Directory(directory)))
    }

    /// The value of the first of `names` that is set.
    fn variable(&self, names: &[&str]) -> Option<String> {
        names.iter().find_map(|name| self.variables.get(*name)).cloned()
    }

    fn bucket(&self, path: &str) -> Result<BucketConfig, Error> {
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let prefix = object_store::path::Path::parse(prefix).ok().filter(|_| is_name(bucket));
        let prefix = prefix
            .ok_or_else(|| invalid(format!("invalid bucket or prefix in {:?}", self.repo)))?;
        let keys =
            self.variable(&["AWS_ACCESS_KEY_ID"]).zip(self.variable(&["AWS_SECRET_ACCESS_KEY"]));
        let (key_id, secret_key) = keys.ok_or_else(|| {
            invalid(format!("no credentials for {}", self.repo)).hint(
                "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; profiles and instance roles are not used",
            )
        })?;
        let token = self.variable(&["AWS_SESSION_TOKEN"]);
        let region = self.variable(&["AWS_REGION", "AWS_DEFAULT_REGION"]);
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        // The client panics on values that do not fit in a header or URL.
        let is_header = |text: &String| text.chars().all(|c| c.is_ascii_graphic());
        if !is_name(&region) || !token.iter().chain([&key_id]).all(is_header) {
            return Err(invalid(
                "AWS_ACCESS_KEY_ID, AWS_SESSION_TOKEN or AWS_REGION has invalid characters",
            ));
        }
        Ok(BucketConfig {
            name: self.repo.clone(),
            bucket: bucket.to_owned(),
            prefix,
            region,
            key_id,
            secret_key,
            token,
            endpoint: self.endpoint()?,
            authorities: self.authorities()?,
        })
    }

    fn endpoint(&self) -> Result<Option<reqwest::Url>, Error> {
        let variable = || self.variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
        let Some(text) = self.s3_endpoint.clone().or_else(variable) else { return Ok(None) };
        let url = reqwest::Url::parse(&text).ok();
        let url = url.filter(|url| matches!(url.scheme(), "http" | "https"));
        url.map(Some).ok_or_else(|| invalid("the S3 endpoint must be an http:// or https:// URL"))
    }

    fn authorities(&self) -> Result<Vec<object_store::Certificate>, Error> {
        /// Debian's bundle of all public authorities takes 220 KiB.
        const BYTES_MAX: u64 = 16 << 20;
        let Some(path) = self.variable(&["AWS_CA_BUNDLE"]) else { return Ok(Vec::new()) };
        let unusable = |cause: &dyn fmt::Display| {
            invalid(format!("cannot use AWS_CA_BUNDLE {path}: {cause}"))
                .hint("name a PEM file with the certificate of the S3 server's authority")
        };
        let mut pem = Vec::new();
        std::fs::File::open(&path)
            .and_then(|file| file.take(BYTES_MAX).read_to_end(&mut pem))
            .map_err(|error| unusable(&error))?;
        match object_store::Certificate::from_pem_bundle(&pem) {
            Ok(found) if !found.is_empty() => Ok(found),
            Ok(_) | Err(_) => Err(unusable(&"the file has no valid certificate")),
        }
    }
}
