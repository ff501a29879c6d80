//! The web console: embedded static pages, the JSON API that they poll, and the actions of an admin who has logged in.

mod access;
mod actions;
mod api;
mod assets;
mod cache;
mod control;
mod https;
pub(crate) mod link;
mod listings;
mod logins;
mod origin;
mod repositories;
mod views;

use std::{
    net::{SocketAddr, TcpListener},
    path::PathBuf,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use axum::{Router, middleware, routing::get};
use clap::Subcommand;
use tidewater_base::process::{runtime, stop_signal};
use tokio_util::sync::CancellationToken;

use crate::{
    failure::{Code, FREE_ADDRESS, Failure},
    metrics::http::{Acceptors, LimitedListener, Limits, Peer, close_connection},
    output::line,
};
use access::Access;
use api::Api;
use logins::Logins;
use repositories::Repositories;

pub(crate) const DEFAULT_LISTEN: &str = "127.0.0.1:7480";
const GROUP_VARIABLE: &str = "TIDEWATER_CONSOLE_GROUP";
/// A connection serves one request. The largest is a policy with its list of volumes.
const LIMITS: Limits =
    Limits { connections: 64, lifetime: Duration::from_secs(30), request_bytes: 128 << 10 };

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Serve the web console, which is read-only without a login
    Run(RunArgs),
    /// Print a short-lived link that lets one browser act with your rights
    Login(link::Args),
}

#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Address to listen on; any but a loopback address needs --password-file
    #[arg(long, value_name = "ADDRESS", default_value = DEFAULT_LISTEN)]
    listen: SocketAddr,
    /// Require this password, with any user name (HTTP Basic authentication); it permits no action
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Group whose members may read without a login, besides root and this user
    #[arg(long, value_name = "GROUP", env = GROUP_VARIABLE)]
    console_group: Option<String>,
    /// Host name that browsers may use, besides localhost and IP addresses (repeatable)
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    allow_host: Vec<String>,
    /// Serve HTTPS with this PEM certificate chain, which is reloaded when it changes
    #[arg(long, value_name = "FILE", requires = "https_key")]
    https_cert: Option<PathBuf>,
    /// PEM key of --https-cert
    #[arg(long, value_name = "FILE", requires = "https_cert")]
    https_key: Option<PathBuf>,
    /// Backup repository to offer, besides those of policies and `TIDEWATER_BACKUP_REPO` (repeatable)
    #[arg(long, value_name = "LOCATION")]
    repo: Vec<String>,
}

pub(crate) fn run(args: RunArgs, endpoints: &[String]) -> Result<(), Failure> {
    let RunArgs { listen, password_file, console_group, allow_host, https_cert, https_key, repo } =
        args;
    tidewater_proto::resources::set_up();
    let access =
        Access::new(listen, password_file.as_deref(), console_group.as_deref(), allow_host)?;
    let tls =
        https_cert.zip(https_key).map(|(chain, key)| https::acceptors(chain, key)).transpose()?;
    let api = Api::new(endpoints, Repositories::new(&repo)?)?;
    runtime()?.block_on(async {
        let stop = stop_signal()?;
        let console = Embedded::serve(api, listen, access, tls)?;
        crate::meta_nodes::follow(endpoints);
        line(&console.url())?;
        crate::readiness::report();
        stop.await;
        Ok(())
    })
}

/// A console that is served by a background thread until it is dropped.
pub(crate) struct Embedded {
    url: String,
    stop: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl Embedded {
    /// Starts a console without a password, which requires a loopback address.
    pub(crate) fn start(endpoints: &[String], listen: SocketAddr) -> Result<Self, Failure> {
        let api = Api::new(endpoints, Repositories::new(&[])?)?;
        let group = std::env::var(GROUP_VARIABLE).ok();
        Self::serve(api, listen, Access::new(listen, None, group.as_deref(), Vec::new())?, None)
    }

    fn serve(
        api: Api,
        listen: SocketAddr,
        access: Access,
        tls: Option<Acceptors>,
    ) -> Result<Self, Failure> {
        let unusable = |error| {
            Failure::new(Code::Usage, format!("cannot serve the console on {listen}: {error}"))
                .hint(FREE_ADDRESS)
        };
        let listener = TcpListener::bind(listen).map_err(unusable)?;
        listener.set_nonblocking(true).map_err(unusable)?;
        let address = listener.local_addr().map_err(unusable)?;
        let scheme = if tls.is_some() { "https" } else { "http" };
        let api = Arc::new(api);
        let logins = Arc::<Logins>::default();
        let users = access.users();
        let router = Router::new()
            .route("/api/{view}", get(api::serve))
            .route_layer(middleware::from_fn_with_state(Arc::clone(&logins), access::guard_views))
            .with_state(Arc::clone(&api))
            .merge(control::router(api, logins))
            .fallback(get(assets::serve))
            .layer(middleware::from_fn_with_state(Arc::new(access), access::guard))
            .layer(middleware::map_response(close_connection))
            .into_make_service_with_connect_info::<Peer>();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(unusable)?;
        let listener = {
            let _entered = runtime.enter();
            tokio::net::TcpListener::from_std(listener).map_err(unusable)?
        };
        let listener = LimitedListener::new(listener, LIMITS, users, tls);
        let stop = CancellationToken::new();
        let stopped = stop.clone().cancelled_owned();
        let serve = move || {
            runtime.spawn(axum::serve(listener, router).into_future());
            runtime.block_on(stopped);
            runtime.shutdown_background();
        };
        let thread =
            thread::Builder::new().name("console".to_owned()).spawn(serve).map_err(unusable)?;
        Ok(Self { url: format!("{scheme}://{address}/"), stop, thread: Some(thread) })
    }

    pub(crate) fn url(&self) -> String {
        self.url.clone()
    }
}

impl Drop for Embedded {
    /// Waits for the thread, which removes the keys of running actions from the disk.
    fn drop(&mut self) {
        self.stop.cancel();
        drop(self.thread.take().map(JoinHandle::join));
    }
}
