//! `tidewater program`: programs that use volumes, and their instances.

use clap::{Subcommand, builder::NonEmptyStringValueParser};
use serde::Serialize;
use tidewater_proto::rpc;

use super::{
    attach::AttachmentView,
    failover::program::{self as supervised, SupervisedView},
    node::TopologyView,
    repeat::Changed,
    telemetry::profile,
    volume,
};
use crate::{
    commands::Context,
    failure::{Code, Failure},
    output::{Item, item, time},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Register a program, or an instance of one
    Register {
        /// Program name
        name: String,
        /// An instance to add or to change
        #[arg(long)]
        instance: Option<String>,
        /// Host of the instance
        #[arg(long, default_value = "", requires = "instance")]
        host: String,
        /// Region of the instance
        #[arg(long, default_value = "", requires = "instance")]
        region: String,
        /// Zone of the instance
        #[arg(long, default_value = "", requires = "instance")]
        zone: String,
        /// Rack of the instance
        #[arg(long, default_value = "", requires = "instance")]
        rack: String,
    },
    /// List the programs
    List,
    /// Show one program
    Show {
        /// Program name
        name: String,
    },
    #[command(flatten)]
    Supervised(supervised::Verb),
    /// Remove a program with all its instances, or one instance
    Remove {
        /// Program name
        name: String,
        /// Remove only this instance
        #[arg(long, value_parser = NonEmptyStringValueParser::new())]
        instance: Option<String>,
    },
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Register { name, instance, host, region, zone, rack } => {
            let topology = rpc::Topology { region, zone, rack, host: host.clone() };
            let one = instance.map(|id| rpc::Instance { id, host, topology: Some(topology) });
            let instances = one.into_iter().collect();
            let before = list(context).await?.into_iter().find(|program| program.name == name);
            let request = rpc::RegisterProgramRequest { name, instances };
            let program = context.cluster.register_program(request).await?;
            let volumes = volume::list(context, false).await?;
            let item = ProgramView::new(&program, &volumes, &supervised::list(context).await?);
            context.output.one(&Changed { item, changed: before != Some(program) })
        }
        Verb::List => {
            let programs = list(context).await?;
            let volumes = volume::list(context, false).await?;
            let supervised = supervised::list(context).await?;
            let views = programs.iter().map(|p| ProgramView::new(p, &volumes, &supervised));
            context.output.list(&views.collect::<Vec<_>>())
        }
        Verb::Show { name } => {
            let programs = list(context).await?;
            let found = programs.iter().find(|p| p.name == name);
            let program = found.ok_or_else(|| {
                Failure::new(Code::NotFound, format!("program {name} not found"))
                    .hint("`tidewater program list` shows the registered programs")
            })?;
            let volumes = volume::list(context, false).await?;
            let view = ProgramView::new(program, &volumes, &supervised::list(context).await?);
            profile::show(context, view).await
        }
        Verb::Supervised(verb) => supervised::run(context, verb).await,
        Verb::Remove { name, instance } => {
            let what = instance.as_ref().map_or_else(
                || format!("program {name} and all its instances"),
                |id| format!("instance {id} of program {name}"),
            );
            context.confirm(&format!("Remove {what}?"))?;
            let request =
                rpc::RemoveProgramRequest { name, instance: instance.unwrap_or_default() };
            context.cluster.remove_program(request).await?;
            context.output.done()
        }
    }
}

async fn list(context: &Context) -> Result<Vec<rpc::Program>, Failure> {
    Ok(context.cluster.list_programs(rpc::Empty {}).await?.programs)
}

#[derive(Serialize)]
struct ProgramView {
    name: String,
    created: String,
    instances: Vec<InstanceView>,
    /// Attachments held by the program's instances.
    attachments: Vec<AttachmentView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    failover: Option<SupervisedView>,
}

#[derive(Serialize)]
struct InstanceView {
    id: String,
    host: String,
    topology: TopologyView,
}

impl ProgramView {
    fn new(p: &rpc::Program, volumes: &[rpc::Volume], supervised: &[SupervisedView]) -> Self {
        let open = volumes.iter().flat_map(|v| v.attachments.iter().map(move |a| (v, a)));
        let open = open.filter(|(_, attachment)| attachment.program == p.name);
        let instances = p.instances.iter().map(|i| InstanceView {
            id: i.id.clone(),
            host: i.host.clone(),
            topology: i.topology.as_ref().into(),
        });
        Self {
            name: p.name.clone(),
            created: time(p.created_ms),
            instances: instances.collect(),
            attachments: open.map(|(v, a)| AttachmentView::new(a, &v.name)).collect(),
            failover: supervised.iter().find(|view| view.name() == p.name).cloned(),
        }
    }
}

item! {
    "Program" for ProgramView, |self, _|
    name: self.name;
    let [phase, active, standbys, status] = SupervisedView::summary(self.failover.as_ref());
    "NAME" => self.name,
    "INSTANCES" => listed(self.instances.iter().map(|i| at(&i.id, &i.topology.to_string()))),
    "ATTACHED" => listed(self.attachments.iter().map(|a| at(a.volume(), &a.location()))),
    "CREATED" => self.created,
    "PHASE" => phase,
    "ACTIVE" => active,
    "STANDBYS" => standbys,
    "STATUS" => status,
}

/// Formats "1@r1/z1/k1/h1", omitting an unknown location.
fn at(what: &str, place: &str) -> String {
    if matches!(place, "" | "-") { what.to_owned() } else { format!("{what}@{place}") }
}

fn listed(items: impl Iterator<Item = String>) -> String {
    let items: Vec<_> = items.collect();
    if items.is_empty() { "-".to_owned() } else { items.join(",") }
}
