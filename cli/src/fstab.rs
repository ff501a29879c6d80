//! `mount.tidewater` and `umount.tidewater`, which mount(8) and umount(8) run for the type `tidewater`. Both are links
//! to this binary.

use std::{
    env,
    fs::File,
    io::{self, Read as _},
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Parser;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Pid, PidfdFlags, pidfd_open},
};
use tidewater_mount::{Error, Mount};
use tidewater_proto::tls::DIR_VARIABLE;

use crate::{failure::Code, helper, units::Span};

/// The exit codes of mount(8).
const USAGE: u8 = 1;
const FAILURE: u8 = 32;

const ENDPOINT_VARIABLE: &str = "TIDEWATER_ENDPOINT";
const DEFAULT_CONFIG: &str = "/etc/tidewater/mount.env";
const CONFIG_BYTES_MAX: u64 = 64 << 10;
/// Shorter than the 90 s that systemd allows a mount.
const DEFAULT_WAIT: Duration = Duration::from_secs(80);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const UNMOUNT_TIMEOUT: Duration = Duration::from_mins(1);
const EXIT_TIMEOUT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };

/// Mounts a Tidewater volume. Run by mount(8).
#[derive(Parser)]
#[command(name = "mount.tidewater")]
#[expect(clippy::struct_excessive_bools, reason = "the flags that mount(8) passes")]
struct MountArgs {
    /// Volume name, or VOLUME@SNAPSHOT
    volume: String,
    /// Mount point
    directory: PathBuf,
    /// Comma-separated options
    #[arg(short)]
    options: Vec<String>,
    /// Check the options, but do not mount
    #[arg(short)]
    fake: bool,
    /// Print the result
    #[arg(short)]
    verbose: bool,
    /// Ignored
    #[arg(short)]
    sloppy: bool,
    /// Ignored
    #[arg(short)]
    no_mtab: bool,
    /// Ignored
    #[arg(short)]
    r#type: Option<String>,
}

/// Unmounts a Tidewater volume, and waits until it is detached. Run by umount(8).
#[derive(Parser)]
#[command(name = "umount.tidewater")]
struct UnmountArgs {
    /// Mount point
    directory: PathBuf,
    /// Fail waiting I/O instead of waiting for the cluster
    #[arg(short)]
    force: bool,
    /// Do not wait until the file system is unused
    #[arg(short)]
    lazy: bool,
    /// Ignored
    #[arg(short, short_aliases = ['n', 'r'], action = clap::ArgAction::Count)]
    verbose: u8,
    /// Ignored
    #[arg(short)]
    r#type: Option<String>,
}

/// Runs this process as one of the two helpers, if it was started under such a name.
pub(crate) fn run() -> Option<ExitCode> {
    let program = PathBuf::from(env::args_os().next()?);
    let name = program.file_name()?.to_str()?;
    let done = match name {
        "mount.tidewater" => MountArgs::try_parse().map(|args| mount(&args)),
        "umount.tidewater" => UnmountArgs::try_parse().map(|args| unmount(&args)),
        _ => return None,
    };
    Some(ExitCode::from(match done {
        Ok(Ok(code)) => code,
        Ok(Err(error)) => {
            eprintln!("{name}: {error:#}");
            FAILURE
        }
        Err(error) => {
            drop(error.print());
            if error.use_stderr() { USAGE } else { 0 }
        }
    }))
}

/// The options of an fstab line.
#[derive(Debug, Default, PartialEq, Eq)]
struct Options {
    /// Flags of `volume mount`.
    flags: Vec<String>,
    /// Options of the file system.
    passed_on: Vec<String>,
    endpoints: Vec<String>,
    tls_directory: Option<String>,
    config: Option<String>,
    wait: Option<Duration>,
    read_only: bool,
}

impl Options {
    fn parse(lists: &[String]) -> anyhow::Result<Self> {
        let mut this = Self::default();
        // A comma in quotes, as in an SELinux context, separates nothing.
        let mut is_quoted = false;
        let is_separator = |c: char| {
            is_quoted ^= c == '"';
            c == ',' && !is_quoted
        };
        for option in lists.join(",").split(is_separator) {
            let (key, value) = option.split_once('=').unwrap_or((option, ""));
            let key = key.replace('_', "-");
            let value = value.trim_matches('"');
            let required = || {
                ensure!(!value.is_empty(), "the option {key} needs a value");
                Ok(value.to_owned())
            };
            match key.as_str() {
                "endpoint" => this.endpoints.push(required()?),
                "tls-dir" => this.tls_directory = Some(required()?),
                "config" => this.config = Some(required()?),
                "wait" => {
                    let wait = required()?.parse::<Span>();
                    this.wait = Some(wait.map_err(|error| anyhow!("wait={value}: {error}"))?.0);
                }
                "fs-type" | "driver" | "host" | "zone" | "region" | "key-file"
                | "passphrase-file" | "partition" | "logical-volume" => {
                    this.flags.push(format!("--{key}={}", required()?));
                }
                "format" | "take-over" if value.is_empty() => this.flags.push(format!("--{key}")),
                "ro" | "rw" => this.read_only = key == "ro",
                // These are for mount(8) and systemd.
                "" | "defaults" | "auto" | "noauto" | "nofail" | "-netdev" | "helper" => {}
                _ if key.starts_with("x-") => {}
                _ => this.passed_on.push(option.to_owned()),
            }
        }
        Ok(this)
    }

    /// Takes the endpoints and the TLS directory that the options lack from a file of `NAME=value` lines.
    fn read_config(&mut self) -> anyhow::Result<()> {
        let path = self.config.as_deref().unwrap_or(DEFAULT_CONFIG);
        let mut text = String::new();
        let read = File::open(path)
            .and_then(|file| file.take(CONFIG_BYTES_MAX + 1).read_to_string(&mut text));
        match read {
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.config.is_none() => {}
            read => {
                let bytes = read.with_context(|| format!("cannot read {path}"))?;
                ensure!(bytes as u64 <= CONFIG_BYTES_MAX, "{path} is larger than 64 KiB");
            }
        }
        let setting = |wanted: &str| {
            let value = text.trim_start_matches('\u{feff}').lines().rev().find_map(|line| {
                let (name, value) = line.trim().trim_start_matches("export ").split_once('=')?;
                (name.trim() == wanted).then(|| value.trim().trim_matches(['"', '\'']).to_owned())
            });
            value.filter(|value| !value.is_empty())
        };
        if self.endpoints.is_empty() {
            self.endpoints.extend(setting(ENDPOINT_VARIABLE));
        }
        self.tls_directory = self.tls_directory.take().or_else(|| setting(DIR_VARIABLE));
        Ok(())
    }
}

/// mount(8) turns a source into an absolute path if the working directory has a file of that name.
fn volume_name(source: &str) -> String {
    let relative =
        env::current_dir().ok().and_then(|here| Path::new(source).strip_prefix(here).ok());
    relative.map_or_else(|| source.to_owned(), |name| name.display().to_string())
}

fn mount(args: &MountArgs) -> anyhow::Result<u8> {
    let volume = volume_name(&args.volume);
    let misconfigured = |error: anyhow::Error| {
        anyhow!("cannot mount volume {volume:?}: {error:#}; check its options in /etc/fstab")
    };
    let mut options = match Options::parse(&args.options) {
        Ok(options) => options,
        Err(error) => {
            eprintln!("mount.tidewater: {}", misconfigured(error));
            return Ok(USAGE);
        }
    };
    options.read_config().map_err(misconfigured)?;
    if args.fake {
        return Ok(0);
    }
    let mounted = tidewater_mount::mounted_at(&args.directory);
    if options.passed_on.iter().any(|option| option == "remount") {
        options.passed_on.push(if options.read_only { "ro" } else { "rw" }.to_owned());
        let mounted = mounted.map_err(|error| anyhow!(error.explain("remount", &volume)))?;
        let mut remount = Command::new("mount");
        remount.args(["--internal-only", "-o", &options.passed_on.join(",")]);
        return exit_code(remount.arg(mounted.device.unwrap_or_default()).arg(&args.directory));
    }
    // `mount -a` cannot recognise the volume, because the mount table names its device.
    if let Some(mounted) = mounted.ok().filter(|mounted| mounted.volume == volume) {
        if let Some(reason) = mounted.reason {
            bail!(Error::Lost(reason).explain("mount", &volume));
        }
        return Ok(0);
    }
    // This makes umount(8) run `umount.tidewater`.
    options.passed_on.push("helper=tidewater".to_owned());
    if options.read_only {
        options.flags.retain(|flag| flag != "--format" && flag != "--take-over");
        options.flags.push("--read-only".to_owned());
    }
    let deadline = Instant::now() + options.wait.unwrap_or(DEFAULT_WAIT);
    loop {
        let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_secs(1));
        let mut command = helper::command();
        command.args(["volume", "mount"]).args(&options.flags);
        command.arg(format!("--timeout={}ms", left.as_millis()));
        command.arg(format!("--mount-options={}", options.passed_on.join(",")));
        command.args(options.endpoints.iter().map(|endpoint| format!("--endpoint={endpoint}")));
        command
            .args(options.tls_directory.iter().map(|directory| format!("--tls-dir={directory}")));
        command.arg("--").arg(&volume).arg(&args.directory);
        let status =
            command.stdout(if args.verbose { Stdio::inherit() } else { Stdio::null() }).status()?;
        // At boot, the servers may still be starting.
        let is_transient = [Code::Unreachable, Code::TimedOut]
            .map(|code| Some(i32::from(code.exit())))
            .contains(&status.code());
        if !is_transient || Instant::now() + RETRY_PAUSE >= deadline {
            return Ok(match status.code() {
                Some(0) => 0,
                code if code == Some(Code::Usage.exit().into()) => USAGE,
                _ => FAILURE,
            });
        }
        thread::sleep(RETRY_PAUSE);
    }
}

fn unmount(args: &UnmountArgs) -> anyhow::Result<u8> {
    let mounted = tidewater_mount::mounted_at(&args.directory).ok();
    // A bind mount leaves the volume attached.
    let path = args.directory.canonicalize().unwrap_or_else(|_| args.directory.clone());
    let (ended, volume) = match mounted.filter(|mounted| mounted.directory.as_ref() == Some(&path))
    {
        Some(mounted) if args.force => (mounted.abort(UNMOUNT_TIMEOUT), mounted.volume),
        Some(mounted) if !args.lazy => (end_and_await_exit(&mounted), mounted.volume),
        _ => {
            let mut unmount = Command::new("umount");
            unmount.arg("--internal-only").args(args.lazy.then_some("--lazy"));
            return exit_code(unmount.arg(&args.directory));
        }
    };
    let Err(error) = ended else { return Ok(0) };
    eprintln!("umount.tidewater: {}", error.explain("unmount", &volume));
    Ok(if matches!(error, Error::StillAttached) { 0 } else { FAILURE })
}

/// A server reports its result before it exits. At shutdown, systemd stops the server's scope as soon as this helper
/// returns, and would kill the threads that are still exiting.
fn end_and_await_exit(mounted: &Mount) -> Result<(), Error> {
    let open = |pid: u32| pidfd_open(Pid::from_raw(pid.cast_signed())?, PidfdFlags::empty()).ok();
    let processes = [mounted.server_pid, mounted.keeper_pid].map(|pid| pid.and_then(open));
    mounted.end(helper::command, UNMOUNT_TIMEOUT)?;
    for process in processes.iter().flatten() {
        // The volume is closed, so a process that outlasts the timeout is no failure.
        poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&EXIT_TIMEOUT)).ok();
    }
    Ok(())
}

fn exit_code(command: &mut Command) -> anyhow::Result<u8> {
    let status = command
        .status()
        .with_context(|| format!("cannot run {}", command.get_program().display()))?;
    Ok(status.code().map_or(FAILURE, |code| code as u8))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(list: &str) -> anyhow::Result<Options> {
        Options::parse(&[list.to_owned()])
    }

    #[test]
    fn options_are_divided_among_the_client_the_command_and_the_file_system() {
        let options = parse(
            "rw,defaults,_netdev,nofail,x-systemd.after=a.service,endpoint=a:1,endpoint=\"b:2,c:3\",tls_dir=/t,\
             format,fs-type=xfs,key_file=/k,noatime,user_xattr,context=\"u:r:t:s0:c1,c2\",wait=5s,,ro",
        );
        let expected = Options {
            flags: ["--format", "--fs-type=xfs", "--key-file=/k"].map(str::to_owned).into(),
            passed_on: ["noatime", "user_xattr", "context=\"u:r:t:s0:c1,c2\""]
                .map(str::to_owned)
                .into(),
            endpoints: ["a:1", "b:2,c:3"].map(str::to_owned).into(),
            tls_directory: Some("/t".to_owned()),
            config: None,
            wait: Some(Duration::from_secs(5)),
            read_only: true,
        };
        assert_eq!(options.unwrap(), expected);
        for bad in ["endpoint", "config=", "wait=soon", "driver", "key-file="] {
            assert!(parse(bad).is_err(), "{bad}");
        }
        assert!(parse("format=no").unwrap().flags.is_empty());
    }

    #[test]
    fn a_configuration_file_fills_in_what_the_options_lack() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "\u{feff}export TIDEWATER_ENDPOINT = 'a:1,b:2'\r\n#TIDEWATER_ENDPOINT=no\r\nTIDEWATER_TLS_DIR=/file\r\n";
        std::fs::write(&file, text).unwrap();
        let mut options =
            parse(&format!("tls-dir=/option,config={}", file.path().display())).unwrap();
        options.read_config().unwrap();
        assert_eq!(options.endpoints, ["a:1,b:2"]);
        assert_eq!(options.tls_directory.as_deref(), Some("/option"));
        for bad in ["/dev/zero", "/no/such/file"] {
            assert!(parse(&format!("config={bad}")).unwrap().read_config().is_err(), "{bad}");
        }
    }
}
