//! Signs requests by the server's clock when this host's clock is wrong.
//!
//! S3 rejects a signature whose date is 15 minutes off, and `object_store` always signs with the host's time.

use std::{
    fmt::{self, Write as _},
    sync::atomic::{AtomicI64, Ordering},
};

use jiff::{Timestamp, fmt::rfc2822::DateTimeParser};
use object_store::{HeaderMap, HeaderValue, client::HttpRequest};
use ring::{digest, hmac};

/// Longer than a request may take, and shorter than any server's tolerance.
const SKEW_MAX_S: i64 = 4 * 60;

pub(super) struct Signer {
    key_id: String,
    secret_key: String,
    region: String,
    /// How far the server's clock is ahead of this host's.
    offset_s: AtomicI64,
}

/// Omits the credentials.
impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Signer").field("offset_s", &self.offset_s).finish_non_exhaustive()
    }
}

fn escape(text: &str) -> String {
    text.bytes().fold(String::new(), |mut escaped, byte| {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            escaped.push(byte.into());
        } else {
            write!(escaped, "%{byte:02X}").ok();
        }
        escaped
    })
}

impl Signer {
    pub(super) fn new(key_id: &str, secret_key: &str, region: &str) -> Self {
        let [key_id, secret_key, region] = [key_id, secret_key, region].map(str::to_owned);
        Self { key_id, secret_key, region, offset_s: AtomicI64::new(0) }
    }

    /// Signs a request again if the clocks are known to differ. Returns the offset that it used.
    pub(super) fn correct(&self, request: &mut HttpRequest) -> i64 {
        let offset_s = self.offset_s.load(Ordering::Relaxed);
        if offset_s != 0
            && let Ok(time) = Timestamp::from_second(Timestamp::now().as_second() + offset_s)
        {
            self.sign(request, &time.strftime("%Y%m%dT%H%M%SZ").to_string());
        }
        offset_s
    }

    /// Reads the server's time from a reply. Returns whether a request signed with `used_s` had the wrong date.
    pub(super) fn observe(&self, reply: &HeaderMap, used_s: i64) -> bool {
        let date = reply.get("date").map(HeaderValue::as_bytes);
        let Some(Ok(time)) = date.map(|date| DateTimeParser::new().parse_timestamp(date)) else {
            return false;
        };
        let offset_s = time.as_second() - Timestamp::now().as_second();
        let is_skewed = (offset_s - used_s).abs() > SKEW_MAX_S;
        if is_skewed {
            self.offset_s.store(offset_s, Ordering::Relaxed);
        }
        is_skewed
    }

    /// Replaces the date and the Signature Version 4 of a signed request.
    fn sign(&self, request: &mut HttpRequest, time: &str) -> Option<()> {
        let url = reqwest::Url::parse(&request.uri().to_string()).ok()?;
        let host = url.host_str()?;
        let host = url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"));
        let header = |name: &str| match name {
            "host" => Some(host.as_str()),
            "x-amz-date" => Some(time),
            _ => request.headers().get(name)?.to_str().ok(),
        };
        let names = header("authorization")?.split_once("SignedHeaders=")?.1.split(',').next()?;
        let mut query: Vec<_> = url.query_pairs().map(|(k, v)| (escape(&k), escape(&v))).collect();
        query.sort_unstable();
        let query: Vec<_> = query.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let mut canonical = format!("{}\n{}\n{}\n", request.method(), url.path(), query.join("&"));
        for name in names.split(';') {
            writeln!(canonical, "{name}:{}", header(name)?.trim()).ok()?;
        }
        write!(canonical, "\n{names}\n{}", header("x-amz-content-sha256")?).ok()?;

        let scope = format!("{}/{}/s3/aws4_request", time.get(..8)?, self.region);
        let hash = hex::encode(digest::digest(&digest::SHA256, canonical.as_bytes()));
        let message = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{hash}");
        // Each part of the scope derives a key from the previous one, and the last key signs the message.
        let secret = format!("AWS4{}", self.secret_key).into_bytes();
        let signature = scope.split('/').chain([message.as_str()]).fold(secret, |key, part| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec()
        });
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={}",
            self.key_id,
            hex::encode(signature)
        );
        let values = [HeaderValue::from_str(time).ok()?, authorization.parse().ok()?];
        for (name, value) in ["x-amz-date", "authorization"].into_iter().zip(values) {
            request.headers_mut().insert(name, value);
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use object_store::aws::{AwsAuthorizer, AwsCredential};

    use super::*;

    #[test]
    fn a_signature_equals_that_of_the_client_library() {
        let key_id = "id".to_owned();
        let secret_key = "secret/+".to_owned();
        let signer = Signer::new(&key_id, &secret_key, "eu-west-1");
        let credential = AwsCredential { key_id, secret_key, token: Some("token".to_owned()) };
        for uri in [
            "https://s3.example/bucket/site%20a/objects/00",
            "http://127.0.0.1:9000/bucket?prefix=site+a%2F%C3%A9&list-type=2&start-after=a%2Bb",
            "https://s3.example:443/bucket?delete",
        ] {
            let mut request = HttpRequest::new("body".to_owned().into());
            *request.uri_mut() = uri.parse().unwrap();
            let authorizer = AwsAuthorizer::new(&credential, "s3", "eu-west-1");
            authorizer.try_authorize(&mut request, None).unwrap();
            let expected = request.headers().clone();
            signer.sign(&mut request, "20200101T000000Z").unwrap();
            assert_ne!(request.headers(), &expected);
            signer.sign(&mut request, expected["x-amz-date"].to_str().unwrap()).unwrap();
            assert_eq!(request.headers(), &expected, "{uri}");
        }
    }
}
