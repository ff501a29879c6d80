//! An HTTPS proxy for an S3 server that makes every fourth request fail in a transient way.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{Ipv4Addr, TcpListener, TcpStream},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::{ServerConfig, ServerConnection, StreamOwned, pki_types::PrivateKeyDer};

/// An empty code stands for a request that is executed, and whose reply is cut off.
const FAULTS: [(u16, &str); 5] = [
    (400, "RequestTimeout"),
    (503, "SlowDown"),
    (200, "InternalError"),
    (0, ""),
    (400, "Throttling"),
];

/// Starts a proxy for the server on `upstream`, and writes its authority's certificate to `bundle`. Returns its port.
/// The proxy runs until the test process exits.
pub(crate) fn start(upstream: u16, bundle: &Path) -> u16 {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "proxy authority");
    let [authority_key, key] = [(); 2].map(|()| KeyPair::generate().expect("a key"));
    fs::write(bundle, authority.self_signed(&authority_key).expect("signed").pem())
        .expect("writable");
    let certificate = CertificateParams::new(["127.0.0.1".to_owned()]).expect("an address");
    let certificate = certificate.signed_by(&key, &Issuer::new(authority, authority_key));
    let chain = vec![certificate.expect("signed").der().clone()];
    #[expect(deprecated, reason = "ring is the only provider in the build")]
    let provider = rustls::crypto::ring::default_provider();
    let config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .expect("supported")
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::Pkcs8(key.serialize_der().into()));
    let config = Arc::new(config.expect("valid"));
    let requests = Arc::new(AtomicUsize::new(0));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    let port = listener.local_addr().expect("bound").port();
    thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let tls = ServerConnection::new(Arc::clone(&config)).expect("valid");
            let requests = Arc::clone(&requests);
            thread::spawn(move || serve(StreamOwned::new(tls, socket), upstream, &requests).ok());
        }
    });
    port
}

/// Answers one request, and closes the connection.
fn serve(
    client: StreamOwned<ServerConnection, TcpStream>,
    upstream: u16,
    requests: &AtomicUsize,
) -> io::Result<()> {
    let mut client = BufReader::new(client);
    let mut head = String::new();
    let mut length = 0;
    for line in client.by_ref().lines() {
        let line = line?;
        if line.is_empty() {
            break;
        }
        if let Some(value) = line.strip_prefix("content-length: ") {
            length = value.parse().expect("a number");
        }
        head.extend([line.as_str(), "\r\n"]);
    }
    let mut body = vec![0; length];
    client.read_exact(&mut body)?;
    let number = requests.fetch_add(1, Ordering::Relaxed);
    // The reply to a HEAD has no body to carry a code.
    let is_faulty = number % 4 == 3 && !head.starts_with("HEAD");
    let mut reply = Vec::new();
    match is_faulty.then(|| FAULTS[number / 4 % FAULTS.len()]) {
        Some((status, code)) if !code.is_empty() => {
            let xml = format!("<Error><Code>{code}</Code></Error>");
            let length = xml.len();
            write!(
                reply,
                "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{xml}"
            )?;
        }
        fault => {
            let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, upstream))?;
            // The client would wait three minutes before it repeats a request on which the server stalls.
            server.set_read_timeout(Some(std::time::Duration::from_secs(15)))?;
            server.write_all(&[head.as_bytes(), b"connection: close\r\n\r\n", &body].concat())?;
            server.read_to_end(&mut reply)?;
            reply.truncate(reply.len().saturating_sub(if fault.is_some() { 9 } else { 0 }));
        }
    }
    let client = client.get_mut();
    client.write_all(&reply)?;
    client.conn.send_close_notify();
    client.flush()
}
