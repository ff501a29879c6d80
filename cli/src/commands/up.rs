//! `tidewater up`: a persistent single-machine cluster with a gateway and the console.

use std::net::SocketAddr;

use tidewater_launcher::{
    stop_at_signal,
    up::{self, Layout},
};

use crate::{failure::Failure, output::line};

#[derive(Debug, clap::Args)]
pub(crate) struct UpArgs {
    #[command(flatten)]
    cluster: up::Options,
    /// Loopback address of the console
    #[arg(long, value_name = "ADDRESS", default_value = crate::console::DEFAULT_LISTEN)]
    console_listen: SocketAddr,
}

pub(crate) fn run(args: &UpArgs) -> Result<(), Failure> {
    stop_at_signal()?;
    let layout = Layout::prepare(&args.cluster)?;
    let console = crate::console::Embedded::start(&[layout.meta.to_string()], args.console_listen)?;
    up::run(&layout, || {
        line(&format!("directory  {}", layout.directory.display()))?;
        line(&format!("endpoint   {}", layout.meta))?;
        line(&format!("volumes    nbd://{}/VOLUME", layout.nbd))?;
        line(&format!("console    {}", console.url()))?;
        eprintln!("The cluster is ready. Press Ctrl-C to stop it; its data is kept.");
        crate::readiness::report();
        Ok(())
    })
}
