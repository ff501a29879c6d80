//! Sends signed S3 requests, reads each reply in full, and retries transient failures.
//!
//! This layer replaces the retries of `object_store`, which ignore S3's error codes, and which take an error document
//! with status 200 for an empty listing.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{TryStreamExt as _, future::BoxFuture};
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    },
};
use reqwest::Method;
use tidewater_proto::numeric::Backoff;
use tokio::time::Instant;

use super::signature::Signer;

const RETRIES_MAX: u32 = 10;
/// With ten retries, a request outlasts an outage of at least 35 s.
const DELAYS: Backoff<Duration> =
    Backoff::new(Duration::from_millis(if cfg!(test) { 1 } else { 200 }), Duration::from_secs(15));
/// A signature is valid for 15 minutes.
const RETRY_TIME_MAX: Duration = Duration::from_mins(10);
const BODY_BYTES_MAX: usize = 64 << 20;
/// Stands for the continuation token of a truncated listing that lacks one.
pub(super) const NO_TOKEN: &str = "tidewater-no-token";

/// The codes that AWS's SDKs retry whatever the status is.
const TRANSIENT_CODES: [&str; 23] = [
    "BadDigest",
    "BandwidthLimitExceeded",
    "EC2ThrottledException",
    "IDPCommunicationError",
    "InternalError",
    "LimitExceededException",
    "OperationAborted",
    "PriorRequestNotComplete",
    "ProvisionedThroughputExceededException",
    "RequestExpired",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestThrottledException",
    "RequestTimeTooSkewed",
    "RequestTimeout",
    "RequestTimeoutException",
    "ServiceUnavailable",
    "SlowDown",
    "ThrottledException",
    "Throttling",
    "ThrottlingException",
    "TooManyRequestsException",
    "TransactionInProgressException",
];

/// The codes with which servers protect an object by policy or retention.
const REFUSAL_CODES: [&str; 6] = [
    "AccessDenied",
    "FileImmutable",
    "InvalidRequest",
    "ObjectLocked",
    "ObjectLockedByBucketPolicy",
    "RetentionPolicyNotMet",
];

/// A failed request, or one failed key of a batched deletion.
#[derive(Clone, Debug, Default, thiserror::Error)]
pub(super) struct Fault {
    /// Absent if no complete reply arrived.
    pub(super) status: Option<u16>,
    pub(super) code: String,
    pub(super) message: String,
    /// The keys that a batched deletion reported as failed. It deleted the others.
    pub(super) keys: Vec<(String, Fault)>,
    /// Whether the TLS handshake rejected the server's certificate.
    pub(super) is_untrusted: bool,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { status, code, message, .. } = self;
        let text = match status {
            Some(status) => format!("the server answered {status} {code} {message}"),
            None => message.clone(),
        };
        f.write_str(text.replace(char::is_control, " ").trim_end())
    }
}

impl Fault {
    fn parse(status: u16, xml: &str) -> Self {
        let text =
            |name| elements(xml, name).next().unwrap_or_default().chars().take(300).collect();
        Self {
            status: Some(status),
            code: text("Code"),
            message: text("Message"),
            ..Self::default()
        }
    }

    fn unanswered(error: &HttpError) -> Self {
        // The outer messages omit the cause of a connection failure.
        let root = causes(error).last().map(ToString::to_string);
        let is_untrusted = causes(error).any(is_certificate_error);
        Self { message: root.unwrap_or_default(), is_untrusted, ..Self::default() }
    }

    /// Finds the fault behind an error of `object_store`.
    pub(super) fn of(error: &object_store::Error) -> Self {
        let fault = causes(error).find_map(|cause| cause.downcast_ref::<Self>()).cloned();
        fault.unwrap_or_else(|| Self { message: error.to_string(), ..Self::default() })
    }

    pub(super) fn is_transient(&self) -> bool {
        TRANSIENT_CODES.contains(&self.code.as_str())
            || match self.status {
                None => !self.is_untrusted,
                Some(200) => self.keys.is_empty() && !self.is_refusal(),
                Some(status) => matches!(status, 408 | 429 | 500 | 502..=504 | 509),
            }
    }

    pub(super) fn is_refusal(&self) -> bool {
        REFUSAL_CODES.contains(&self.code.as_str())
    }

    pub(super) fn is_missing_key(&self) -> bool {
        self.code == "NoSuchKey" || self.status == Some(404) && self.code != "NoSuchBucket"
    }
}

fn is_certificate_error(error: &(dyn std::error::Error + 'static)) -> bool {
    use rustls::Error::{InvalidCertificate, NoCertificatesPresented};
    // The `source` of an I/O error skips the error that it wraps.
    match error.downcast_ref().and_then(std::io::Error::get_ref) {
        Some(inner) => is_certificate_error(inner),
        None => {
            matches!(error.downcast_ref(), Some(InvalidCertificate(_) | NoCertificatesPresented))
        }
    }
}

fn causes<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> impl Iterator<Item = &'a (dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// The contents of the elements called `name`, which have no attributes and do not nest.
fn elements<'a>(xml: &'a str, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let open = format!("<{name}>");
    let close = format!("</{name}>");
    let starts = xml.split(open.as_str()).skip(1);
    let contents = starts.filter_map(|tail| Some(tail.split_once(close.as_str())?.0));
    contents.collect::<Vec<_>>().into_iter()
}

/// The name of a document's root element, and whether the document is complete.
fn root(xml: &str) -> Option<(&str, bool)> {
    let xml = xml.trim();
    let xml = xml.strip_prefix("<?").and_then(|tail| tail.split_once("?>")).map_or(xml, |s| s.1);
    let element = xml.trim_start().strip_prefix('<')?;
    let name = element.split(|c: char| !c.is_ascii_alphanumeric()).next()?;
    let is_empty = element.ends_with("/>") && !element.contains('<');
    Some((name, is_empty || element.ends_with(&format!("</{name}>"))))
}

/// Returns the body of a successful reply. `document` is the root element that the request expects, if any.
fn check(status: u16, body: Bytes, document: Option<&str>) -> Result<Bytes, Fault> {
    // No file of a repository is XML.
    let xml = std::str::from_utf8(&body).unwrap_or_default();
    let root = root(xml);
    if !(200..300).contains(&status) || root.is_some_and(|(name, _)| name == "Error") {
        return Err(Fault::parse(status, xml));
    }
    let Some(document) = document else { return Ok(body) };
    if root != Some((document, true)) {
        return Err(Fault {
            message: format!("the reply is not a complete {document}"),
            ..Fault::default()
        });
    }
    let is_truncated =
        elements(xml, "IsTruncated").any(|flag| flag.trim().eq_ignore_ascii_case("true"));
    if is_truncated && elements(xml, "NextContinuationToken").all(str::is_empty) {
        // `object_store` would take the listing for complete.
        let xml = xml.replace("<NextContinuationToken></NextContinuationToken>", "");
        let token =
            format!("<NextContinuationToken>{NO_TOKEN}</NextContinuationToken></{document}>");
        return Ok(xml
            .replace("<NextContinuationToken/>", "")
            .replace(&format!("</{document}>"), &token)
            .into());
    }
    if document != "DeleteResult" {
        return Ok(body);
    }
    let failure = |error: &str| {
        (elements(error, "Key").next().unwrap_or_default().to_owned(), Fault::parse(status, error))
    };
    let keys: Vec<_> = elements(xml, "Error").map(failure).collect();
    if keys.is_empty() {
        // `object_store` reads only the errors, but rejects a result without elements.
        return Ok(Bytes::from_static(
            b"<DeleteResult><Deleted><Key>-</Key></Deleted></DeleteResult>",
        ));
    }
    Err(Fault { status: Some(status), keys, ..Fault::default() })
}

/// The delays between the attempts of one request.
pub(super) struct Retries {
    count: u32,
    started: Instant,
}

impl Retries {
    pub(super) fn new() -> Self {
        Self { count: 0, started: Instant::now() }
    }

    /// Waits before the next attempt, or returns `false` if there is none.
    pub(super) async fn wait(&mut self) -> bool {
        if self.count == RETRIES_MAX || self.started.elapsed() > RETRY_TIME_MAX {
            return false;
        }
        let delay = DELAYS.nth(self.count);
        self.count += 1;
        let delay = delay.mul_f64(rand::random_range(0.5..1.0));
        tokio::time::sleep(delay).await;
        true
    }
}

#[derive(Clone, Debug)]
pub(super) struct Transport {
    pub(super) client: HttpClient,
    pub(super) signer: Arc<Signer>,
    /// Counts the writes and deletions that may still take effect although they failed.
    pub(super) unanswered: Arc<AtomicU64>,
}

impl Transport {
    async fn attempt(&self, mut request: HttpRequest) -> Result<HttpResponse, Fault> {
        let document = match *request.method() {
            Method::POST => Some("DeleteResult"),
            Method::GET if request.uri().query().is_some() => Some("ListBucketResult"),
            _ => None,
        };
        let offset_s = self.signer.correct(&mut request);
        let response = self.client.execute(request).await;
        let (head, body) = response.map_err(|error| Fault::unanswered(&error))?.into_parts();
        // Servers name this error in several ways, and the reply to a HEAD does not name it at all.
        if self.signer.observe(&head.headers, offset_s) && matches!(head.status.as_u16(), 400 | 403)
        {
            let status = Some(head.status.as_u16());
            let code = "RequestTimeTooSkewed".to_owned();
            return Err(Fault { status, code, ..Fault::default() });
        }
        let mut parts = body.bytes_stream();
        let mut content = Vec::new();
        while content.len() < BODY_BYTES_MAX
            && let Some(part) = parts.try_next().await.map_err(|error| Fault::unanswered(&error))?
        {
            content.extend_from_slice(&part);
        }
        let body = check(head.status.as_u16(), content.into(), document)?;
        Ok(HttpResponse::from_parts(head, body.into()))
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut retries = Retries::new();
        loop {
            let fault = match self.attempt(request.clone()).await {
                Ok(response) => return Ok(response),
                Err(fault) => fault,
            };
            // A gateway's error does not show that the server behind it has finished.
            if !request.method().is_safe() && matches!(fault.status, None | Some(502 | 504)) {
                self.unanswered.fetch_add(1, Ordering::SeqCst);
            }
            // The reply to a HEAD has no body, and so no code.
            let may_be_transient = request.method() == Method::HEAD && fault.status == Some(400);
            if !((fault.is_transient() || may_be_transient) && retries.wait().await) {
                return Err(HttpError::new(HttpErrorKind::Unknown, fault));
            }
        }
    }
}

impl HttpService for Transport {
    fn call<'a, 'future>(
        &'a self,
        request: HttpRequest,
    ) -> BoxFuture<'future, Result<HttpResponse, HttpError>>
    where
        'a: 'future,
        Self: 'future,
    {
        Box::pin(self.send(request))
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LISTING: &str = "<?xml version=\"1.0\"?>\n<ListBucketResult xmlns=\"x\"><Prefix/>\
                           <Contents><Key>a</Key></Contents></ListBucketResult>";

    proptest! {
        #[test]
        fn a_truncated_listing_is_retried(length in 0..LISTING.len()) {
            let listing = |text: &'static str| check(200, text.into(), Some("ListBucketResult"));
            prop_assert!(listing(LISTING).is_ok());
            prop_assert!(listing(&LISTING[..length]).unwrap_err().is_transient());
        }

        #[test]
        fn a_failed_status_is_a_fault_whatever_the_body(status in 300..600_u16, body in "(<|>|/|\\?|Error|Code|é| ){0,20}") {
            prop_assert_eq!(check(status, body.into(), None).unwrap_err().status, Some(status));
        }
    }
}
