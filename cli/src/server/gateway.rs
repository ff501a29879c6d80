//! An NBD gateway and its metrics.

use std::{collections::BTreeSet, future::pending, net::SocketAddr, path::PathBuf, time::Duration};

use listenfd::ListenFd;
use tidewater_base::{
    config::{
        Count, ExportFile, GatewayFile, ModeName, ReconnectName, TakeOverName, check_plaintext,
        group_id, install_users,
    },
    process::{runtime, stop_signal},
};
use tidewater_client::{
    Mode,
    gateway::{
        ExportConfig, Gateway, GatewayConfig, GatewayError, Listeners, ReconnectOnResize, TakeOver,
        VhostUserDirectory,
    },
    tls::Role,
};
use tidewater_proto::checksum;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
};

use super::{GatewayVerb, file_or_default, memory, resources::Resources, set_up_process};
use crate::{
    commands::attach::check_silence,
    failure::{Code, Failure},
    meta_nodes,
    metrics::{self, Exposition},
};

/// The port that NBD clients expect.
const DEFAULT_LISTEN: ([u8; 4], u16) = ([127, 0, 0, 1], 10_809);
const DEFAULT_METRICS: ([u8; 4], u16) = ([127, 0, 0, 1], 7492);
/// Default request timeout. It outlasts a server reboot, because file systems turn read-only after an I/O
/// error.
const IO_TIMEOUT: Duration = Duration::from_mins(10);
/// Connections at once; more are refused.
const CONNECTIONS_MAX: usize = 256;

pub(crate) fn run(verb: GatewayVerb, endpoints: &[String]) -> Result<(), Failure> {
    let GatewayVerb::Run { config, flags, exports, program, instance, mode, take_over } = verb;
    let mut file = file_or_default::<GatewayFile>(config.as_deref())?.overridden(flags);
    file.tls.install(&[Role::Server, Role::Program, Role::Admin])?;
    install_users("nbd-group", file.nbd_group.as_deref(), file.allow_plaintext)?;
    let placeholder = program.is_none().then(default_program);
    let program = program.unwrap_or_else(default_program);
    if file.export_all && take_over == Some(TakeOverName::Any) {
        let why =
            "--take-over=any cannot apply to --export-all, where a mere query would fence a writer";
        return Err(Failure::new(Code::Usage, why)
            .hint("give --take-over=own, or name the volume with --export VOLUME,take-over"));
    }
    for export in &mut file.export {
        export.take_over = policy(export.take_over, take_over);
    }
    let flag = take_over;
    let take_over = take_over.unwrap_or_default();
    let flagged = exports.into_iter().map(|export| ExportFile {
        volume: export.volume,
        mode: export.mode.unwrap_or(mode),
        take_over: export.take_over.unwrap_or(take_over),
        program: export.program.unwrap_or_else(|| program.clone()),
        instance: export.instance.unwrap_or_else(|| instance.clone()),
    });
    let reload = Reload { path: config, take_over: flag, flagged: flagged.collect() };
    file.export.extend(reload.flagged.iter().cloned());
    if file.on_demand && file.export.iter().any(|export| export.take_over == TakeOverName::Any) {
        let why =
            "take-over=any cannot apply to --on-demand, where a mere query would fence a writer";
        return Err(
            Failure::new(Code::Usage, why).hint("give --take-over=own or --take-over-after")
        );
    }
    check_silence(file.take_over_after.and_then(|limit| limit.0))?;
    let template = ExportFile { volume: String::new(), mode, take_over, program, instance };
    let template = file.export_all.then(|| library_export(template));
    if file.meta.is_empty() {
        file.meta = endpoints.to_vec();
    }
    if file.export.is_empty() && !file.export_all {
        return Err(Failure::new(Code::Usage, "nothing to export").hint(
            "give --export VOLUME or --export-all, or [[export]] in the file named with --config",
        ));
    }
    set_up_process();
    memory::start_trimming();
    // The gateway's future stays on this thread, and starts others for further exports.
    runtime()?.block_on(serve(file, template, placeholder, reload))
}

/// The take-over policy of an export in the file. The flag adds to it, or forbids every take-over.
fn policy(listed: TakeOverName, flag: Option<TakeOverName>) -> TakeOverName {
    flag.map_or(listed, |flag| if flag == TakeOverName::Never { flag } else { listed.max(flag) })
}

/// The directory for this gateway's state. Clients reconnect to an address, so that tells gateways apart.
fn state_directory(file: &GatewayFile) -> Option<PathBuf> {
    let root = file.state_dir.clone().or_else(meta_nodes::state_root)?;
    let unix = file.unix.as_ref().and_then(|path| std::path::absolute(path).ok());
    let unix = unix.unwrap_or_default();
    let listen = file.listen.map(|address| address.to_string()).unwrap_or_default();
    let of_host = |host: &str| {
        let address = format!("{host} {listen} {}", unix.display());
        root.join(format!("gateway-{:016x}", checksum::sum(address.as_bytes())))
    };
    if file.state_dir.is_some() {
        return Some(of_host(""));
    }
    // A home directory may be shared between machines.
    let directory = of_host(&tidewater_proto::host_name::current());
    // Release 0.4.0 used the kernel's host name, even if the host had joined under another.
    let former = of_host(&tidewater_proto::host_name::of_kernel());
    if !directory.exists() && former.exists() {
        if std::fs::rename(&former, &directory).is_err() {
            return Some(former);
        }
        let cache = |directory: &PathBuf| directory.with_extension("meta-nodes");
        std::fs::rename(cache(&former), cache(&directory)).ok();
    }
    Some(directory)
}

/// The mode and the group id of the Unix socket.
fn unix_permissions(file: &GatewayFile) -> Result<(Option<u32>, Option<u32>), Failure> {
    let mode = file.unix_mode.as_deref();
    let group = file.unix_group.as_deref();
    if file.unix.is_none() && file.vhost_user_dir.is_none() && mode.or(group).is_some() {
        return Err(Failure::new(Code::Usage, "unix-mode and unix-group need a Unix socket")
            .hint("give --unix PATH; a socket from systemd takes SocketMode= and SocketGroup="));
    }
    let mode = mode.map(|text| {
        let bits = u32::from_str_radix(text.trim_start_matches("0o"), 8).ok();
        bits.filter(|&bits| bits <= 0o777).ok_or_else(|| {
            Failure::new(Code::Usage, format!("invalid unix-mode {text:?}"))
                .hint("give octal permissions, such as 0660")
        })
    });
    Ok((mode.transpose()?, group_id("unix-group", group)?))
}

/// A program's certificate acts only in its own name.
fn default_program() -> String {
    let own = tidewater_proto::tls::current().ok().flatten().map(|tls| tls.identity());
    own.filter(|own| own.role == Role::Program)
        .map_or_else(|| "nbd".to_owned(), |own| own.name.clone())
}

/// What a reload needs from the command line.
struct Reload {
    path: Option<PathBuf>,
    take_over: Option<TakeOverName>,
    /// Exports given with `--export`, which every reload keeps.
    flagged: Vec<ExportFile>,
}

async fn serve(
    file: GatewayFile,
    template: Option<ExportConfig>,
    placeholder: Option<String>,
    reload: Reload,
) -> Result<(), Failure> {
    let stop = stop_signal()?;
    crate::readiness::limit_wait();
    let scraping = metrics::Settings::new(file.metrics_listen, file.metrics_group.as_deref())?;
    let hangups = signal(SignalKind::hangup()).map_err(anyhow::Error::from)?;
    let (mode, group) = unix_permissions(&file)?;
    let on_resize = match file.reconnect_on_resize {
        None | Some(ReconnectName::Auto) => ReconnectOnResize::Auto,
        Some(ReconnectName::Always) => ReconnectOnResize::Always,
        Some(ReconnectName::Never) => ReconnectOnResize::Never,
    };
    let inherited = inherited().map_err(anyhow::Error::from)?;
    check_plaintext(file.listen.as_slice())?;
    check_plaintext(&inherited.addresses())?;
    let ports = file.listen.iter().map(SocketAddr::port).collect();
    let threads =
        file.threads.and_then(Count::exactly).unwrap_or_else(|| Resources::detect().cores);
    let on_demand = file.on_demand;
    let take_over_after = file.take_over_after;
    let volume_threads = file.volume_threads.and_then(Count::exactly);
    let state = state_directory(&file);
    if let Some(state) = &state {
        meta_nodes::remember_for_server(state.with_extension("meta-nodes"));
    }
    meta_nodes::follow(&file.meta);
    let one_client = file.one_client;
    let vhost_user = file.vhost_user_dir.clone().map(VhostUserDirectory::new);
    let key_directory = file.key_dir.clone();
    if let Some(path) = key_directory.as_ref().filter(|path| !path.is_dir()) {
        tracing::warn!(
            path = %path.display(),
            "key-dir is not a directory; encrypted volumes are refused until it exists"
        );
    }
    let config = library_config(file, !inherited.is_empty());
    let meta = config.endpoints.clone();
    let (lists, reloads) = mpsc::channel(1);
    let mut gateway = match template {
        Some(template) => Gateway::exporting_all(config, template)?,
        None => Gateway::new(config)?,
    };
    gateway = gateway.unix_permissions(mode, group).reconnect_on_resize(on_resize);
    if let Some(placeholder) = placeholder {
        gateway = gateway.name_virtual_machines(placeholder);
    }
    if let Some(threads) = volume_threads {
        gateway = gateway.volume_threads(threads);
    }
    if on_demand {
        gateway = gateway.on_demand();
    }
    gateway = match take_over_after.map(|limit| limit.0) {
        Some(Some(silence)) => gateway.take_over_after(silence.0),
        Some(None) => gateway.keep_silent_holders(),
        None => gateway,
    };
    if let Some(directory) = state {
        gateway = gateway.state_directory(directory);
    }
    if let Some(directory) = vhost_user {
        gateway = gateway.vhost_user(directory);
    }
    gateway = key_directory.into_iter().fold(gateway, Gateway::key_directory);
    gateway = one_client.into_iter().fold(gateway, Gateway::one_client);
    let gateway = gateway.threads(threads).listen_on(inherited).reload_from(reloads);
    let figures = gateway.metrics();
    let pages = metrics::Pages::metrics(move || {
        let mut out = Exposition::default();
        metrics::build_info(&mut out, "gateway");
        out.finish() + &figures.prometheus_text()
    });
    let exported = metrics::serve(scraping, DEFAULT_METRICS, ports, pages);
    let ready = move |listeners: &Listeners| {
        let tcp = crate::output::joined(&listeners.addresses());
        tracing::info!(tcp, meta = meta.join(","), "accepting NBD clients");
        crate::readiness::report();
    };
    // Every request wakes the gateway's future, and would poll these too if they were not a task.
    let failed = tokio::spawn(async {
        tokio::select! {
            error = exported => error,
            error = reload_on_sighup(hangups, reload, lists) => error,
        }
    });
    tokio::select! {
        ended = gateway.run(ready, stop) => Ok(ended?),
        error = failed => Err(error.map_err(anyhow::Error::from)?),
    }
}

/// Reloads the exports on SIGHUP: those of the command line, and those of the configuration file, if there is one.
async fn reload_on_sighup(
    mut hangups: Signal,
    reload: Reload,
    lists: mpsc::Sender<Vec<ExportConfig>>,
) -> Failure {
    while hangups.recv().await.is_some() {
        match reload.exports() {
            Ok(exports) => {
                tracing::info!(exports = exports.len(), "reloaded the configuration");
                if lists.send(exports).await.is_err() {
                    break;
                }
            }
            Err(error) => tracing::error!(%error, "reload failed; exports are unchanged"),
        }
    }
    pending().await
}

impl Reload {
    fn exports(&self) -> Result<Vec<ExportConfig>, Failure> {
        // Flags that say `any` apply only at start-up; they must not fence clients that attached later.
        let own = |take_over: TakeOverName| take_over.min(TakeOverName::Own);
        let listed = file_or_default::<GatewayFile>(self.path.as_deref())?.export.into_iter();
        let listed = listed
            .map(|e| ExportFile { take_over: policy(e.take_over, self.take_over.map(own)), ..e });
        let flagged =
            self.flagged.iter().map(|e| ExportFile { take_over: own(e.take_over), ..e.clone() });
        let exports: Vec<_> = listed.chain(flagged).map(library_export).collect();
        let mut names = BTreeSet::new();
        if let Some(twice) = exports.iter().find(|export| !names.insert(export.name())) {
            return Err(GatewayError::SameName { name: twice.name().to_owned() }.into());
        }
        Ok(exports)
    }
}

/// Listeners inherited through socket activation (`sd_listen_fds(3)`).
fn inherited() -> std::io::Result<Listeners> {
    let mut listeners = Listeners::default();
    let mut sockets = ListenFd::from_env();
    for place in 0..sockets.len() {
        if let Ok(Some(unix)) = sockets.take_unix_listener(place) {
            listeners.add_unix(unix)?;
        } else if let Some(tcp) = sockets.take_tcp_listener(place)? {
            listeners.add_tcp(tcp)?;
        }
    }
    Ok(listeners)
}

/// Builds the gateway's configuration. `listens` means sockets were inherited, so no default address is
/// needed.
fn library_config(file: GatewayFile, listens: bool) -> GatewayConfig {
    let listen = match (file.listen, &file.unix) {
        (Some(address), _) => vec![address],
        (None, None) if !listens => vec![DEFAULT_LISTEN.into()],
        (None, _) => Vec::new(),
    };
    GatewayConfig {
        endpoints: file.meta,
        topology: file.topology.into(),
        listen,
        unix: file.unix.into_iter().collect(),
        exports: file.export.into_iter().map(library_export).collect(),
        max_connections: CONNECTIONS_MAX,
        io_timeout: Some(file.io_timeout.map_or(IO_TIMEOUT, |span| span.0)),
    }
}

fn library_export(export: ExportFile) -> ExportConfig {
    ExportConfig {
        name: String::new(),
        volume: export.volume,
        program: export.program,
        instance: export.instance,
        mode: match export.mode {
            ModeName::Exclusive => Mode::Exclusive,
            ModeName::Shared => Mode::Shared,
            ModeName::ReadOnly => Mode::ReadOnly,
        },
        take_over: match export.take_over {
            TakeOverName::Never => TakeOver::Never,
            TakeOverName::Own => TakeOver::Own,
            TakeOverName::Any => TakeOver::Any,
        },
    }
}
