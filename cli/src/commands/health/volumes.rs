//! Adds health, used space and snapshots to the output of `volume list` and `volume show`.

use std::{collections::BTreeMap, fmt, time::Duration};

use serde::Serialize;
use tidewater_proto::rpc;

use super::{FindingRow, rows};
use crate::{
    commands::{
        Context, backup::tracking::StatusView, labels::ListArgs, predict::LocalityView,
        volume::VolumeView,
    },
    failure::Failure,
    output::{Format, Item, Sizes, line},
    units::Span,
};

/// A volume with its health. The added fields are null if the volume was deleted between the two calls.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct View<'a> {
    #[serde(flatten)]
    volume: &'a VolumeView,
    health: Option<&'static str>,
    used_bytes: Option<u64>,
    snapshots: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backup: Option<StatusView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    standby: Option<StandbyStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    snapshot_names: Option<&'a [String]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    findings: Option<Vec<FindingRow>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    locality: Option<LocalityView>,
}

impl<'a> View<'a> {
    fn new(volume: &'a VolumeView, health: Option<&rpc::VolumeHealth>) -> Self {
        Self {
            volume,
            health: health.map(|health| health.severity().label()),
            used_bytes: health.and_then(|health| health.used_bytes),
            snapshots: health.map(|health| health.snapshots),
            backup: health.and_then(|health| health.backup.as_ref()).map(StatusView::from),
            standby: health.and_then(|health| health.standby.as_ref()).map(StandbyStatus::from),
            snapshot_names: None,
            findings: None,
            locality: None,
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct StandbyStatus {
    state: String,
    source: String,
    source_cluster: String,
    lag_ms: u64,
    overdue: bool,
}

impl From<&rpc::Standby> for StandbyStatus {
    fn from(standby: &rpc::Standby) -> Self {
        let source = standby.source.clone().unwrap_or_default();
        Self {
            state: standby
                .state()
                .as_str_name()
                .trim_start_matches("STANDBY_STATE_")
                .to_lowercase(),
            source: source.volume,
            source_cluster: source.cluster,
            lag_ms: standby.lag_ms,
            overdue: standby.overdue,
        }
    }
}

impl fmt::Display for StandbyStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { state, source, source_cluster, lag_ms, .. } = self;
        let lag = Span(Duration::from_secs(lag_ms / 1_000));
        write!(
            f,
            "read-only standby of {source} in cluster {source_cluster}: {state}, {lag} behind"
        )
    }
}

/// The health of the named volume, or of all volumes if `name` is empty, keyed by volume id.
async fn fetch(context: &Context, name: &str) -> Result<BTreeMap<u64, rpc::VolumeHealth>, Failure> {
    let request = rpc::ListVolumeHealthRequest { volume: name.to_owned() };
    let volumes = context.cluster.list_volume_health(request).await?.volumes;
    Ok(volumes.into_iter().map(|volume| (volume.id, volume)).collect())
}

pub(in crate::commands) async fn list(context: &Context, args: ListArgs) -> Result<(), Failure> {
    let page = args.fetch(context, false).await?;
    let volumes: Vec<_> = page.volumes.iter().map(VolumeView::from).collect();
    let health = fetch(context, "").await?;
    let views = volumes.iter().map(|volume| View::new(volume, health.get(&volume.id)));
    if volumes.iter().any(|volume| volume.encrypted) {
        return context.output.page(&views.map(Marked).collect::<Vec<_>>(), &page.next_page_token);
    }
    context.output.page(&views.collect::<Vec<_>>(), &page.next_page_token)
}

pub(in crate::commands) async fn show(
    context: &Context,
    volume: &VolumeView,
) -> Result<(), Failure> {
    let output = context.output;
    let health = fetch(context, &volume.name()).await?;
    let health = health.get(&volume.id);
    let mut findings = health.map(|health| rows(&health.groups, output.format));
    if let Some(rows) = findings.as_mut().filter(|rows| !rows.is_empty()) {
        let names = super::HostNames::known_to(&context.cluster).await;
        for row in rows {
            row.name_hosts(&names, output.format);
        }
    }
    let view = View {
        snapshot_names: health.map(|health| health.snapshot_names.as_slice()),
        findings,
        locality: LocalityView::fetch(context, &volume.name()).await,
        ..View::new(volume, health)
    };
    output.one(&view)?;
    if let Some(backup) = view.backup.as_ref().filter(|_| output.format == Format::Table) {
        line(&format!("\n{backup}"))?;
    }
    if let Some(standby) = view.standby.as_ref().filter(|_| output.format == Format::Table) {
        line(&format!("\n{standby}"))?;
    }
    if let Some(locality) = view.locality.as_ref().filter(|_| output.format == Format::Table) {
        line(&format!("\n{locality}"))?;
    }
    output.section(&view.findings.unwrap_or_default())
}

impl Item for View<'_> {
    const KIND: &'static str = VolumeView::KIND;
    const COLUMNS: &'static [&'static str] = Marked::COLUMNS.split_last().expect("a column").1;

    fn name(&self) -> String {
        self.volume.name()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        let newest = self.snapshot_names.and_then(<[String]>::last);
        let newest = newest.map(|name| format!(" (newest: {name})")).unwrap_or_default();
        let added = [
            self.health.map(str::to_owned),
            self.used_bytes.map(|bytes| sizes.show(bytes)),
            Some(self.volume.parent.clone()).filter(|parent| !parent.is_empty()),
            self.snapshots.map(|count| format!("{count}{newest}")),
        ];
        let mut cells = self.volume.cells(sizes);
        cells.extend(added.map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
        cells
    }
}

/// A row with an extra column for encryption, used if any listed volume is encrypted.
#[derive(Serialize)]
struct Marked<'a>(View<'a>);

impl Item for Marked<'_> {
    const KIND: &'static str = VolumeView::KIND;
    const COLUMNS: &'static [&'static str] = &[
        "NAME",
        "ID",
        "SIZE",
        "REPLICAS",
        "DURABILITY",
        "SEGMENTS",
        "CREATED",
        "DELETED",
        "OPEN-BY",
        "HEALTH",
        "USED",
        "PARENT",
        "SNAPSHOTS",
        "ENCRYPTED",
    ];

    fn name(&self) -> String {
        self.0.name()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        let mut cells = self.0.cells(sizes);
        cells.push(if self.0.volume.encrypted { "yes" } else { "no" }.to_owned());
        cells
    }
}
