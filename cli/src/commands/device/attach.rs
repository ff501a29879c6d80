//! `tidewater volume device attach`.

use std::{
    path::{self, PathBuf},
    time::Duration,
};

use clap::builder::NonEmptyStringValueParser;
use tidewater_mount::{Options, Partitions, Request};

use super::DeviceView;
use crate::{
    commands::{
        Context,
        attach::check_silence,
        mount::{DriverFlag, SERVER_VARIABLE, ScopeFlags, ServeFlags, Wanted, failed, serve},
        repeat::Changed,
    },
    failure::{Code, Failure},
    helper,
    units::Span,
};

const IDLE_MIN: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
#[group(id = "device")]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct Args {
    /// Volume name, or VOLUME@SNAPSHOT
    name: String,
    #[command(flatten)]
    driver: DriverFlag,
    #[command(flatten)]
    serving: ServeFlags,
    /// Fence a writer that has sent no heartbeat for this long, at least 6s
    #[arg(long, value_name = "DURATION", conflicts_with_all = ["read_only", "take_over"])]
    take_over_after: Option<Span>,
    /// Take part in lock handovers, as the destination or the source of a live migration
    #[arg(long, conflicts_with = "read_only")]
    accept_handover: bool,
    /// The program that uses the device, for its profile, SLO and proximity
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    program: Option<String>,
    /// The program's instance [default: the host name]
    #[arg(long, requires = "program", value_parser = NonEmptyStringValueParser::new())]
    instance: Option<String>,
    /// Let writes wait while the cluster is full, instead of failing them
    #[arg(long)]
    wait_for_space: bool,
    /// Create a symbolic link that leads only to this volume's device; the command can then be repeated
    #[arg(long, value_name = "PATH", conflicts_with = "foreground")]
    link: Option<PathBuf>,
    /// Detach the device once nothing has used it for this long, at least 1s
    #[arg(long, value_name = "DURATION")]
    detach_idle: Option<Span>,
    /// Count the device as used while a process has a POSIX lock on this file, as QEMU has on its pid file
    #[arg(long, value_name = "FILE", requires = "detach_idle")]
    keep_while_locked: Option<PathBuf>,
    /// Create devices for the partitions, and let udev probe them, so that this host may activate their LVM volumes
    #[arg(long, conflicts_with = "accept_handover")]
    partitions: bool,
    /// Create no devices for the partitions, and hide the device from udev (the default)
    #[arg(long, conflicts_with = "partitions")]
    no_partitions: bool,
    #[command(flatten)]
    scope: ScopeFlags,
}

impl Args {
    fn request(&self) -> Result<Request, Failure> {
        check_silence(self.take_over_after)?;
        if self.detach_idle.is_some_and(|idle| idle.0 < IDLE_MIN) {
            return Err(Failure::new(Code::Usage, "--detach-idle must be at least 1s"));
        }
        let mut request = self.serving.request(self.name.clone(), None);
        request.take_over_after = self.take_over_after.map(|silence| silence.0);
        request.is_movable = self.accept_handover;
        request.waits_for_space = self.wait_for_space;
        request.link.clone_from(&self.link);
        request.detach_idle = self.detach_idle.map(|idle| idle.0);
        let locked = self.keep_while_locked.as_deref().map(path::absolute).transpose();
        request.keep_while_locked = locked.map_err(anyhow::Error::from)?;
        if let Some(program) = &self.program {
            let holder = request.holder.get_or_insert_default();
            holder.program.clone_from(program);
            holder.instance =
                self.instance.clone().unwrap_or_else(tidewater_proto::host_name::current);
        }
        Ok(request)
    }
}

pub(super) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let request = args.request()?;
    let failed = failed("attach", &args.name);
    let driver = args.driver.select().map_err(&failed)?;
    let mut options = Options::new(driver, helper::command);
    options.partitions = if args.partitions { Partitions::Detect } else { Partitions::Ignore };
    let wanted = Wanted { request: &request, options: &options, driver: args.driver.given() };
    let flags = &args.serving.server;
    let show =
        |mount, changed| context.output.one(&Changed { item: DeviceView::from(mount), changed });
    // The server runs this command again, after the check.
    if std::env::var_os(SERVER_VARIABLE).is_none() {
        let reused =
            tidewater_mount::reuse(&context.cluster, &request, helper::command, context.timeout);
        if let Some(mount) = reused.await.map_err(&failed)? {
            flags.repeat.existing(async || wanted.find(context).await).await?;
            return show(mount, false);
        }
    }
    serve(context, flags, &args.scope, wanted, |mount, server| show(mount, server.is_some())).await
}
