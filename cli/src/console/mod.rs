//! The read-only web console: embedded static pages, and the JSON API that they poll.

mod access;
mod api;
mod assets;
mod cache;
mod views;

use std::{
    net::{SocketAddr, TcpListener},
    path::PathBuf,
    sync::Arc,
    thread,
};

use axum::{Router, middleware, routing::get};
use clap::Subcommand;
use tidewater_base::process::{runtime, stop_signal};
use tokio::sync::oneshot;

use crate::{
    failure::{Code, FREE_ADDRESS, Failure},
    metrics::http::{LimitedListener, close_connection},
    output::line,
};
use access::Access;

pub(crate) const DEFAULT_LISTEN: &str = "127.0.0.1:7480";

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Serve the read-only web console
    Run {
        /// Address to listen on; any but a loopback address needs --password-file
        #[arg(long, value_name = "ADDRESS", default_value = DEFAULT_LISTEN)]
        listen: SocketAddr,
        /// Require this password, with any user name (HTTP Basic authentication)
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
        /// Host name that browsers may use, besides localhost and IP addresses (repeatable)
        #[arg(long, value_name = "NAME", value_delimiter = ',')]
        allow_host: Vec<String>,
    },
}

pub(crate) fn run(verb: Verb, endpoints: &[String]) -> Result<(), Failure> {
    let Verb::Run { listen, password_file, allow_host } = verb;
    tidewater_proto::resources::set_up();
    let access = Access::new(listen, password_file.as_deref(), allow_host)?;
    runtime()?.block_on(async {
        let stop = stop_signal()?;
        let console = Embedded::with_access(endpoints, listen, access)?;
        crate::meta_nodes::follow(endpoints);
        line(&console.url())?;
        crate::readiness::report();
        stop.await;
        Ok(())
    })
}

/// A console that is served by a background thread until it is dropped.
pub(crate) struct Embedded {
    address: SocketAddr,
    _stop: oneshot::Sender<()>,
}

impl Embedded {
    /// Starts a console without a password, which requires a loopback address.
    pub(crate) fn start(endpoints: &[String], listen: SocketAddr) -> Result<Self, Failure> {
        Self::with_access(endpoints, listen, Access::new(listen, None, Vec::new())?)
    }

    fn with_access(
        endpoints: &[String],
        listen: SocketAddr,
        access: Access,
    ) -> Result<Self, Failure> {
        let unusable = |error| {
            Failure::new(Code::Usage, format!("cannot serve the console on {listen}: {error}"))
                .hint(FREE_ADDRESS)
        };
        let listener = TcpListener::bind(listen).map_err(unusable)?;
        listener.set_nonblocking(true).map_err(unusable)?;
        let address = listener.local_addr().map_err(unusable)?;
        let router = Router::new()
            .route("/api/{view}", get(api::serve))
            .with_state(Arc::new(api::Api::new(endpoints)?))
            .fallback(get(assets::serve))
            .layer(middleware::from_fn_with_state(Arc::new(access), access::guard))
            .layer(middleware::map_response(close_connection));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(unusable)?;
        let listener = {
            let _entered = runtime.enter();
            tokio::net::TcpListener::from_std(listener).map_err(unusable)?
        };
        let listener = LimitedListener::new(listener, api::CONNECTIONS_MAX, api::CONNECTION_LIMIT);
        let (stop, stopped) = oneshot::channel();
        let serve = move || {
            runtime.spawn(axum::serve(listener, router).into_future());
            // The channel closes when the console is dropped.
            drop(runtime.block_on(stopped));
            runtime.shutdown_background();
        };
        thread::Builder::new().name("console".to_owned()).spawn(serve).map_err(unusable)?;
        Ok(Self { address, _stop: stop })
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}/", self.address)
    }
}
