//! An S3 server in memory, whose replies a test can replace or delay. It does not check signatures.

use std::{
    collections::{BTreeMap, HashMap},
    fmt::Write as _,
    sync::{Arc, Mutex, MutexGuard},
};

use axum::{
    Router,
    body::{Body, Bytes},
    extract::{DefaultBodyLimit, Query, State},
    http::{HeaderMap, Method, Response, Uri},
};
use tokio::sync::oneshot;

use crate::Location;

pub(super) struct Request {
    pub(super) method: Method,
    /// Relative to the repository, and empty for listings and batched deletions.
    pub(super) path: String,
    pub(super) headers: HeaderMap,
}

/// What happens to a request instead of its immediate execution.
pub(super) enum Injected {
    Error(u16, &'static str),
    /// The request is refused by a server whose clock shows the year 2001.
    Skewed,
    /// The connection closes before the body is complete.
    BrokenBody,
    /// The arrival is reported, and the request executes when the test allows it.
    Stall(oneshot::Sender<()>, oneshot::Receiver<()>),
}

type RequestFault = Box<dyn FnMut(&Request) -> Option<Injected> + Send>;
type KeyFault = Box<dyn FnMut(&str) -> Option<&'static str> + Send>;

#[derive(Default)]
pub(super) struct Bucket {
    pub(super) files: BTreeMap<String, Bytes>,
    pub(super) requests: usize,
    /// Whether truncated listings lack their continuation token.
    pub(super) omits_tokens: bool,
    pub(super) ignores_offsets: bool,
    pub(super) request_fault: Option<RequestFault>,
    /// Returns the error code for the deletion of a file.
    pub(super) deletion_fault: Option<KeyFault>,
}

#[derive(Clone)]
pub(super) struct Mock {
    bucket: Arc<Mutex<Bucket>>,
    port: u16,
}

fn reply(status: u16, body: impl Into<Bytes>) -> Response<Body> {
    let body: Bytes = body.into();
    let head = Response::builder().status(status).header("content-length", body.len());
    let head =
        head.header("etag", "\"0\"").header("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT");
    head.body(body.into()).unwrap()
}

fn error(status: u16, code: &str) -> Response<Body> {
    reply(status, format!("<?xml version=\"1.0\"?>\n<Error><Code>{code}</Code></Error>"))
}

impl Bucket {
    fn delete(&mut self, path: &str) -> Option<&'static str> {
        let code = self.deletion_fault.as_mut().and_then(|fault| fault(path));
        if code.is_none() {
            self.files.remove(path);
        }
        code
    }

    fn list(&self, query: &HashMap<String, String>) -> Response<Body> {
        let value = |name: &str| query.get(name).map(|value| value.trim_start_matches("p/"));
        let after = value("continuation-token")
            .or_else(|| value("start-after"))
            .filter(|_| !self.ignores_offsets)
            .unwrap_or_default();
        let prefix = value("prefix").unwrap();
        let files = self.files.iter().filter(|(p, _)| p.starts_with(prefix) && p.as_str() > after);
        let mut xml = "<ListBucketResult>".to_owned();
        let page: Vec<_> = files.take(1000).collect();
        for (path, data) in &page {
            let size = data.len();
            let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
            write!(xml, "<Contents><Key>p/{path}</Key><Size>{size}</Size>{time}</Contents>")
                .unwrap();
        }
        if page.len() == 1000 {
            xml += "<IsTruncated>true</IsTruncated>";
        }
        if let Some((last, _)) = page.get(999).filter(|_| !self.omits_tokens) {
            write!(xml, "<NextContinuationToken>{last}</NextContinuationToken>").unwrap();
        }
        reply(200, xml + "</ListBucketResult>")
    }

    fn delete_batch(&mut self, request: &str) -> Response<Body> {
        let mut xml = "<DeleteResult>".to_owned();
        for (path, _) in request.split("<Key>p/").skip(1).filter_map(|tail| tail.split_once('<')) {
            if let Some(code) = self.delete(path) {
                write!(xml, "<Error><Key>p/{path}</Key><Code>{code}</Code></Error>").unwrap();
            }
        }
        reply(200, xml + "</DeleteResult>")
    }
}

async fn serve(
    State(mock): State<Mock>,
    Query(query): Query<HashMap<String, String>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response<Body> {
    let path = uri.path().strip_prefix("/bucket/p/").unwrap_or_default().to_owned();
    let request = Request { method, path, headers };
    let injected = {
        let mut bucket = mock.bucket();
        bucket.requests += usize::from(!request.path.contains(".alive"));
        bucket.request_fault.as_mut().and_then(|fault| fault(&request))
    };
    match injected {
        Some(Injected::Error(status, code)) => return error(status, code),
        Some(Injected::Skewed) => {
            let mut refusal = error(403, "AccessDenied");
            refusal.headers_mut().insert("date", "Mon, 01 Jan 2001 12:00:00 GMT".parse().unwrap());
            return refusal;
        }
        Some(Injected::BrokenBody) => {
            let parts = [Ok(Bytes::from("<")), Err(std::io::Error::other("broken"))];
            return Response::new(Body::from_stream(futures::stream::iter(parts)));
        }
        Some(Injected::Stall(arrived, resumed)) => {
            arrived.send(()).unwrap();
            resumed.await.unwrap();
        }
        None => {}
    }
    let mut bucket = mock.bucket();
    let path = request.path;
    match request.method.as_str() {
        "PUT" => {
            bucket.files.insert(path, body);
            reply(200, "")
        }
        "DELETE" => bucket.delete(&path).map_or_else(|| reply(204, ""), |code| error(403, code)),
        "POST" => bucket.delete_batch(std::str::from_utf8(&body).unwrap()),
        _ if path.is_empty() => bucket.list(&query),
        _ => bucket
            .files
            .get(&path)
            .map_or_else(|| error(404, "NoSuchKey"), |d| reply(200, d.clone())),
    }
}

impl Mock {
    pub(super) async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mock = Self { bucket: Arc::default(), port: listener.local_addr().unwrap().port() };
        let router = Router::new().fallback(serve).layer(DefaultBodyLimit::disable());
        tokio::spawn(axum::serve(listener, router.with_state(mock.clone())).into_future());
        mock
    }

    pub(super) fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.bucket.lock().unwrap()
    }

    pub(super) fn location(&self) -> Location {
        let variables = [
            ("AWS_ACCESS_KEY_ID", "test".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "test".to_owned()),
            ("AWS_ENDPOINT_URL_S3", format!("http://127.0.0.1:{}", self.port)),
            ("AWS_ENDPOINT_URL", "overridden".to_owned()),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value)).into();
        Location { repo: "s3://bucket/p".to_owned(), s3_endpoint: None, variables, secret: None }
    }

    pub(super) fn inject(&self, fault: impl FnMut(&Request) -> Option<Injected> + Send + 'static) {
        self.bucket().request_fault = Some(Box::new(fault));
    }

    /// Runs `stalled` until it sends a request that `matches`, runs `meanwhile`, and then lets the request execute.
    /// The second result is `None` if no request matched.
    pub(super) async fn stall<A, B>(
        &self,
        mut matches: impl FnMut(&Request) -> bool + Send + 'static,
        stalled: impl Future<Output = A>,
        meanwhile: impl Future<Output = B>,
    ) -> (A, Option<B>) {
        let (arrived, arrival) = oneshot::channel();
        let (resume, resumed) = oneshot::channel();
        let mut stall = Some(Injected::Stall(arrived, resumed));
        self.inject(move |request| stall.take_if(|_| matches(request)));
        let stalled = async {
            let result = stalled.await;
            self.bucket().request_fault = None;
            result
        };
        let meanwhile = async {
            arrival.await.ok()?;
            let result = meanwhile.await;
            resume.send(()).unwrap();
            Some(result)
        };
        futures::future::join(Box::pin(stalled), Box::pin(meanwhile)).await
    }

    /// The number of files whose paths contain `part`.
    pub(super) fn count(&self, part: &str) -> usize {
        self.bucket().files.keys().filter(|path| path.contains(part)).count()
    }

    pub(super) fn add_garbage(&self, objects: u32) {
        let path =
            |number: u32| crate::repository::object_path(blake3::hash(&number.to_le_bytes()));
        self.bucket().files.extend((0..objects).map(|number| (path(number), Bytes::from("x"))));
    }
}
