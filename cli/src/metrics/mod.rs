//! Prometheus text format over HTTP, for one process.

pub(crate) mod http;

use std::{io, net::SocketAddr};

use tidewater_base::config::group_id;
pub(crate) use tidewater_client::metrics::Exposition;
use tidewater_proto::users::Users;
use tokio::net::TcpListener;

pub(crate) use self::http::Pages;
use crate::failure::{Code, FREE_ADDRESS, Failure};

/// Distance between fallback ports. A step of ten preserves the last digit, which identifies the role.
const PORT_STEP: u16 = 10;
/// Ports tried for one role on one machine.
const PORTS: u16 = 16;

/// A server's settings for its metrics.
#[derive(Clone, Copy, Default)]
pub(crate) struct Settings {
    asked: Option<SocketAddr>,
    group: Option<u32>,
}

impl Settings {
    pub(crate) fn new(listen: Option<SocketAddr>, group: Option<&str>) -> Result<Self, Failure> {
        Ok(Self { asked: listen, group: group_id("metrics-group", group)? })
    }

    /// The metrics name volumes. `None` admits everyone, because the operator has chosen an address for a scraper.
    fn users(self) -> Option<Users> {
        let is_chosen = self.asked.is_some();
        (!is_chosen || self.group.is_some())
            .then_some(Users { group: self.group, remote: is_chosen })
    }
}

/// Serves metrics at the configured address, or else at the role's default address. Resolves only on failure.
///
/// If the default port is in use, fallback ports are tried. If none is free, the process runs without
/// metrics. `reserved` holds the ports that the server itself may have yet to bind.
pub(crate) async fn serve(
    settings: Settings,
    default: impl Into<SocketAddr>,
    reserved: Vec<u16>,
    pages: Pages,
) -> Failure {
    let asked = settings.asked;
    let bound = match asked {
        Some(listen) => TcpListener::bind(listen).await,
        None => near(default.into(), &reserved).await,
    };
    let listener = match (bound, asked) {
        (Ok(listener), _) => listener,
        (Err(error), Some(listen)) => {
            return Failure::new(Code::Usage, format!("metrics-listen {listen}: {error}"))
                .hint(FREE_ADDRESS);
        }
        (Err(error), None) => {
            tracing::warn!(%error, "metrics disabled: cannot bind a default port; set metrics-listen");
            return std::future::pending().await;
        }
    };
    if let Ok(listen) = listener.local_addr() {
        tracing::info!(%listen, "serving metrics");
        if asked.is_some() {
            tidewater_proto::health::advertise_metrics(listen);
        }
    }
    let result = http::serve(listener, settings.users(), pages).await;
    Failure::new(Code::Other, format!("the metrics server stopped unexpectedly: {result:?}"))
}

/// Listens at `default`, or at the next port of the role that is free and not `reserved`.
async fn near(default: SocketAddr, reserved: &[u16]) -> io::Result<TcpListener> {
    for step in 0..PORTS {
        let port = default.port().saturating_add(step * PORT_STEP);
        if reserved.contains(&port) {
            continue;
        }
        match TcpListener::bind((default.ip(), port)).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            bound => return bound,
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}

/// Version and role of the process.
pub(crate) fn build_info(out: &mut Exposition, role: &str) {
    out.gauge("tidewater_build_info", "Version and role; always 1.")
        .sample(&[("version", env!("CARGO_PKG_VERSION")), ("role", role)], 1.0);
}

#[cfg(test)]
mod tests {
    use std::{net::Ipv4Addr, process};

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
    };

    use super::*;

    /// A loopback address derived from the pid, to avoid collisions with concurrent tests.
    fn own_loopback() -> SocketAddr {
        let [.., high, low] = process::id().to_be_bytes();
        (Ipv4Addr::new(127, 84, high, low.clamp(1, 254)), 7490).into()
    }

    async fn scrape(address: SocketAddr) -> String {
        let mut stream = loop {
            match TcpStream::connect(address).await {
                Ok(stream) => break stream,
                Err(_) => tokio::task::yield_now().await,
            }
        };
        stream.write_all(b"GET /metrics HTTP/1.1\r\n\r\n").await.expect("sent");
        let mut text = String::new();
        stream.read_to_string(&mut text).await.expect("an answer");
        text
    }

    #[tokio::test]
    async fn metrics_leave_the_servers_own_ports_free() {
        let default = SocketAddr::new(own_loopback().ip(), 7493);
        let reserved = [default.port(), default.port() + PORT_STEP];
        let listener = near(default, &reserved).await.expect("a free port");
        let port = listener.local_addr().expect("bound").port();
        assert!(port > reserved[1], "{port}");
    }

    #[tokio::test]
    async fn metrics_fall_back_from_a_busy_default_port_but_not_from_an_explicit_port() {
        let default = own_loopback();
        let serving = tokio::spawn(serve(
            Settings::default(),
            default,
            vec![],
            Pages::metrics(|| "tide 1\n".to_owned()),
        ));
        let text = scrape(default).await;
        assert!(text.ends_with("\r\n\r\ntide 1\n"), "{text}");
        let second = tokio::spawn(serve(
            Settings::default(),
            default,
            vec![],
            Pages::metrics(|| "tide 2\n".to_owned()),
        ));
        let text = scrape((default.ip(), default.port() + PORT_STEP).into()).await;
        assert!(text.ends_with("\r\n\r\ntide 2\n"), "{text}");
        second.abort();

        let at = |address| Settings { asked: Some(address), group: None };
        let asked =
            serve(at(default), ([127, 0, 0, 1], 1), vec![], Pages::metrics(String::new)).await;
        assert_eq!(asked.code, Code::Usage);
        assert!(asked.message.contains("metrics-listen") && asked.hint.is_some(), "{asked:?}");
        serving.abort();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let other = listener.local_addr().expect("bound");
        assert_eq!(
            serve(at(other), default, vec![], Pages::metrics(String::new)).await.code,
            Code::Usage
        );
    }
}
