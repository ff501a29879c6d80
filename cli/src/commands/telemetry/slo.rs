//! `tidewater slo`: service level objectives of programs and volumes.

use clap::{Subcommand, builder::NonEmptyStringValueParser};
use serde::Serialize;
use tidewater_proto::rpc;

use super::{cell, milliseconds, seconds};
use crate::{
    commands::Context,
    failure::Failure,
    output::item,
    units::{ByteSize, Span},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Set targets for a program or a volume; other targets are kept
    Set {
        #[command(flatten)]
        subject: Subject,
        #[command(flatten)]
        targets: Targets,
    },
    /// List the SLOs and whether they are met
    List,
    /// Remove the SLO of a program or a volume
    Clear {
        #[command(flatten)]
        subject: Subject,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Subject {
    /// Program name; the SLO applies to every volume that the program attaches
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    program: Option<String>,
    /// Volume name; its targets override those of its programs
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    volume: Option<String>,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub(crate) struct Targets {
    /// Highest acceptable 99th percentile latency, such as 5ms
    #[arg(long, value_name = "DURATION")]
    p99: Option<Span>,
    /// Requests per second that must be available
    #[arg(long)]
    iops: Option<u64>,
    /// Throughput that must be available, such as 100MiB
    #[arg(long, value_name = "SIZE")]
    bytes_per_second: Option<ByteSize>,
}

pub(super) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Set { subject, targets } => {
            let slo = rpc::Slo {
                volume: subject.volume.unwrap_or_default(),
                program: subject.program.unwrap_or_default(),
                p99_us: targets.p99.map(|span| span.0.as_micros() as u64),
                iops: targets.iops,
                bytes_per_second: targets.bytes_per_second.map(|size| size.0),
                load: None,
            };
            let request = rpc::SetSloRequest { slo: Some(slo), actor: String::new() };
            context.output.one(&SloView::new(context.cluster.set_slo(request).await?))
        }
        Verb::List => {
            let slos = context.cluster.list_slos(rpc::Empty {}).await?.slos;
            context.output.list(&slos.into_iter().map(SloView::new).collect::<Vec<_>>())
        }
        Verb::Clear { subject } => {
            let request = rpc::ClearSloRequest {
                volume: subject.volume.unwrap_or_default(),
                program: subject.program.unwrap_or_default(),
                actor: String::new(),
            };
            context.cluster.clear_slo(request).await?;
            context.output.done()
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SloView {
    program: Option<String>,
    volume: Option<String>,
    p99_seconds: Option<f64>,
    iops: Option<u64>,
    bytes_per_second: Option<u64>,
    /// `idle`, `met` or `violated`.
    status: &'static str,
    measured_p99_seconds: Option<f64>,
    measured_iops: f64,
    measured_bytes_per_second: f64,
}

impl SloView {
    fn new(slo: rpc::Slo) -> Self {
        let load = slo.load.unwrap_or_default();
        // Throughput below its target may be all that the program asks for, so only latency shows a violation.
        let status = match (load.p99_us, slo.p99_us) {
            (None, _) => "idle",
            (Some(measured), Some(target)) if measured > target => "violated",
            _ => "met",
        };
        Self {
            program: Some(slo.program).filter(|name| !name.is_empty()),
            volume: Some(slo.volume).filter(|name| !name.is_empty()),
            p99_seconds: slo.p99_us.map(seconds),
            iops: slo.iops,
            bytes_per_second: slo.bytes_per_second,
            status,
            measured_p99_seconds: load.p99_us.map(seconds),
            measured_iops: load.reads + load.writes,
            measured_bytes_per_second: load.read_bytes + load.write_bytes,
        }
    }
}

item! {
    "Slo" for SloView, |self, sizes|
    name: self.program.clone().or_else(|| self.volume.clone()).unwrap_or_default();
    "TYPE" => if self.program.is_some() { "program" } else { "volume" },
    "NAME" => self.name(),
    "P99" => cell(self.p99_seconds, milliseconds),
    "IOPS" => cell(self.iops, |iops| iops.to_string()),
    "BYTES/S" => cell(self.bytes_per_second, |bytes| sizes.show(bytes)),
    "STATUS" => self.status,
    "P99-NOW" => cell(self.measured_p99_seconds, milliseconds),
    "IOPS-NOW" => format!("{:.0}", self.measured_iops),
}
