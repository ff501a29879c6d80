//! Pages of programs.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidewater_proto::{ids::VolumeId, rpc};

use super::{Console, load_key, page::Page, targets};
use crate::{
    consensus::Reply,
    service::{console::survey, health::blocking, telemetry::program_row},
};

const COLUMNS: &[&str] =
    &["name", "volumes", "affinity", "iops", "throughput", "p99", "cpu", "memory"];
const NAMES_MAX: usize = 5;

#[derive(Default)]
struct Attached<'a> {
    volumes: BTreeSet<VolumeId>,
    instances: BTreeSet<&'a str>,
}

pub(super) async fn search_programs(
    console: &Arc<Console>,
    request: rpc::PageRequest,
) -> Reply<rpc::ProgramPage> {
    let page = Page::new(&request, COLUMNS)?;
    console.consensus.linearized().await?;
    blocking(console, move |console| search(console, &page)).await
}

fn search(console: &Console, page: &Page) -> rpc::ProgramPage {
    let frame = survey::load(console);
    let frame = frame.as_deref();
    let state = &console.consensus.view().state;
    // A program can attach volumes and report resources without being registered.
    let registered = state.programs.iter().map(|(name, _)| name);
    let named = registered.chain(frame.into_iter().flat_map(|frame| frame.programs.keys()));
    let mut programs: BTreeMap<_, _> =
        named.map(|name| (name.as_str(), Attached::default())).collect();
    for (_, attachment) in state.attachments.iter().filter(|(_, a)| !a.is_probe()) {
        let attached = programs.entry(attachment.holder.program.as_str()).or_default();
        attached.volumes.insert(attachment.volume);
        attached.instances.insert(attachment.holder.instance.as_str());
    }
    let matching = programs.iter().filter(|&(&name, attached)| {
        let volumes = attached.volumes.iter().map(|&id| state.volume_name(id));
        let texts = std::iter::once(name).chain(volumes).chain(attached.instances.iter().copied());
        !name.is_empty() && page.matches(texts)
    });
    let (position, rows) = page.cut(matching.enumerate(), |&(rank, (&name, attached))| {
        let program = frame.and_then(|frame| frame.programs.get(name));
        match page.column {
            "name" => Some(rank as f64),
            "volumes" => Some(attached.volumes.len() as f64),
            "affinity" => console.predictor.program_score(name),
            "cpu" => Some(program?.resources?.cpu),
            "memory" => Some(program?.resources?.memory_bytes),
            column => load_key(column, program.map(|program| program.load).unwrap_or_default()),
        }
    });
    let programs = rows.into_iter().map(|(_, (&name, attached))| {
        let volumes = attached.volumes.iter().filter_map(|id| state.volumes.get(id));
        let affinity = console.predictor.program_score(name);
        rpc::ProgramSummary {
            name: name.to_owned(),
            volumes: volumes.take(NAMES_MAX).map(|row| row.name.clone()).collect(),
            instances: attached.instances.iter().take(NAMES_MAX).map(|&id| id.to_owned()).collect(),
            volume_count: attached.volumes.len() as u32,
            load: frame.map(|frame| rpc::LoadRow { affinity, ..program_row(frame, name) }),
            slo: state.policies.slo.programs.get(&name.to_owned()).copied().map(targets),
        }
    });
    rpc::ProgramPage { position: Some(position), programs: programs.collect() }
}
