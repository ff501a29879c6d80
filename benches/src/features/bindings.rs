//! Measures the C library and the Python package against the Rust library and libnbd, in alternating rounds.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use tidewater_client::Open;
use tidewater_launcher::{Cluster, ClusterSpec, ExportSpec, binary};

use crate::{
    generator::{Mix, iops, prefill},
    number::median,
    table::{
        self,
        Column::{Left, Right},
        print_row,
    },
};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const SPAN_BYTES: u64 = 128 << 20;
/// Lets a new attachment connect to the servers before it is measured.
const WARM_UP: Duration = Duration::from_millis(200);
/// The gateway holds its volume throughout, so the libraries take turns on another one.
const VOLUMES: [&str; 2] = ["direct", "exported"];

#[derive(Clone, Copy, Debug)]
enum Client {
    Rust,
    C,
    Python,
    Libnbd,
}

/// A client, its reference, the block size, the depth, and the target for the ratio of their rates.
const JOBS: [(Client, Client, u32, usize, &str); 4] = [
    (Client::C, Client::Rust, 4096, 1, "0.95"),
    (Client::C, Client::Rust, 4096, 32, "0.95"),
    (Client::Python, Client::Rust, 1 << 20, 1, "0.90"),
    (Client::Python, Client::Libnbd, 4096, 1, "above 1"),
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Finish in about a minute
    #[arg(long)]
    quick: bool,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (rounds, milliseconds) = if args.quick { (6, 450) } else { (8, 3000) };
    let setup = Setup::start(Duration::from_millis(milliseconds))?;
    let columns = [
        Left("job"),
        Left("client"),
        Right("IOPS"),
        Left("reference"),
        Right("IOPS"),
        Right("ratio"),
        Right("target"),
    ];
    println!("{}", table::header(&columns));
    // Reads come first, so that they do not compete with destaging.
    for (direction, read_ratio) in [("read", 1.0), ("write", 0.0)] {
        for (client, reference, block_bytes, depth, target) in JOBS {
            let mix = Mix::random(direction, block_bytes, depth, read_ratio);
            let mut samples = [Vec::new(), Vec::new()];
            for round in 0..rounds {
                for side in [round % 2, 1 - round % 2] {
                    samples[side].push(setup.rate([client, reference][side], mix)?);
                }
            }
            let [own, other] = samples.map(median);
            print_row![
                format!("{} KiB {direction}, depth {depth}", block_bytes >> 10),
                format!("{client:?}"),
                format!("{own:.0}"),
                format!("{reference:?}"),
                format!("{other:.0}"),
                format!("{:.2}", own / other),
                target
            ];
        }
    }
    Ok(())
}

struct Setup {
    cluster: Cluster,
    /// Holds the installed C library, the C program and the Python package.
    prefix: PathBuf,
    python: &'static str,
    nbd_uri: String,
    time: Duration,
}

impl Setup {
    fn start(time: Duration) -> anyhow::Result<Self> {
        let has_libnbd =
            |python: &&str| output(Command::new(python).args(["-c", "import nbd"])).is_ok();
        let python = ["python3", "/usr/bin/python3"].into_iter().find(has_libnbd);
        let python =
            python.context("libnbd's Python binding is missing; install python3-libnbd")?;

        let spec = ClusterSpec { metas: 1, chunkservers: 3, ..Default::default() };
        let mut cluster = Cluster::start(spec)?;
        let prefix = cluster.directory().join("libraries");
        install(&prefix)?;
        for name in VOLUMES {
            cluster.block_on(async {
                let named = cluster.control().volume(name);
                named.create(SPAN_BYTES).await?;
                let volume = named.open(Open::exclusive()).await?;
                prefill(&volume, SPAN_BYTES).await?;
                anyhow::Ok(volume.close().await?)
            })?;
        }
        let gateway = cluster.add_gateway(&[ExportSpec::exclusive(VOLUMES[1])])?;
        let nbd_uri =
            cluster.nbd_unix_uri(gateway, VOLUMES[1]).context("the socket's path is too long")?;
        Ok(Self { cluster, prefix, python, nbd_uri, time })
    }

    /// Opens a volume with `client`, and returns its operations per second.
    fn rate(&self, client: Client, mix: Mix) -> anyhow::Result<f64> {
        let script = format!("{ROOT}/benches/bindings.py");
        let (program, arguments) = match client {
            Client::Rust => return self.cluster.block_on(self.rust_rate(mix)),
            Client::C => (self.prefix.join("bindings"), vec![VOLUMES[0]]),
            Client::Python => (self.python.into(), vec![script.as_str(), VOLUMES[0]]),
            Client::Libnbd => (self.python.into(), vec![script.as_str(), &self.nbd_uri]),
        };
        let mut command = Command::new(program);
        command.args(arguments).arg(mix.name);
        command.args([mix.block_bytes.to_string(), mix.depth.to_string()]);
        command.args([WARM_UP, self.time].map(|time| time.as_millis().to_string()));
        command.env("TIDEWATER_ENDPOINT", self.cluster.endpoints().join(","));
        command.env("LD_LIBRARY_PATH", self.prefix.join("lib")).env("PYTHONPATH", &self.prefix);
        Ok(output(&mut command)?.trim().parse()?)
    }

    async fn rust_rate(&self, mix: Mix) -> anyhow::Result<f64> {
        let volume = self.cluster.control().volume(VOLUMES[0]).open(Open::exclusive()).await?;
        iops(&volume, mix, SPAN_BYTES, WARM_UP).await?;
        let rate = iops(&volume, mix, SPAN_BYTES, self.time).await?;
        volume.close().await?;
        Ok(rate)
    }
}

/// Installs both libraries in `prefix`, and compiles the C program there.
fn install(prefix: &Path) -> anyhow::Result<()> {
    for script in ["install-library.sh", "python-package.sh"] {
        output(Command::new(format!("{ROOT}/scripts/{script}")).arg(binary()?).arg(prefix))?;
    }
    let source = format!("{ROOT}/benches/bindings.c");
    let flags = ["-O2", &source, "-o", "bindings", "-Iinclude", "-Llib", "-ltidewater"];
    output(Command::new("cc").args(flags).current_dir(prefix)).map(drop)
}

fn output(command: &mut Command) -> anyhow::Result<String> {
    let ran = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(ran.status.success(), "{command:?}: {}", String::from_utf8_lossy(&ran.stderr));
    Ok(String::from_utf8(ran.stdout)?)
}
