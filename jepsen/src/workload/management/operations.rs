//! The management operations, each with the results that it may have.

use std::{ops::Range, thread, time::Duration};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use serde_json::Value;

use super::{
    Fault,
    cli::{Interruption, NOT_FOUND},
    model::{BLOCK, Image, volume_of},
    operator::Operator,
    retry, text,
};

use crate::history::Managed;

const CHUNK_BLOCKS: usize = 256;
const VOLUMES_MAX: usize = 4;
const SNAPSHOTS_MAX: usize = 5;
/// Volumes stop growing here, in their third segment.
const BLOCKS_MAX: usize = 10 * CHUNK_BLOCKS;
/// How long an operator watches a job that runs in the cluster.
const WATCH_MS: Range<u64> = 0..600;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Create,
    Write,
    Discard,
    Resize,
    Delete,
    Snapshot,
    DeleteSnapshot,
    Clone,
    Rollback,
    Flatten,
    Encode,
    Thaw,
    Migrate,
    Drain,
    Backup,
    Restore,
    Compare,
}

/// Operators go through shuffled copies of this list, so that a short run has every operation.
pub(super) const DECK: [Operation; 24] = {
    use Operation as O;
    [
        O::Create,
        O::Write,
        O::Write,
        O::Write,
        O::Discard,
        O::Discard,
        O::Resize,
        O::Delete,
        O::Delete,
        O::Snapshot,
        O::Snapshot,
        O::DeleteSnapshot,
        O::Clone,
        O::Clone,
        O::Rollback,
        O::Rollback,
        O::Flatten,
        O::Encode,
        O::Thaw,
        O::Migrate,
        O::Drain,
        O::Backup,
        O::Restore,
        O::Compare,
    ]
};

impl Operation {
    /// Returns whether the operation took effect.
    pub(super) fn perform(self, operator: &mut Operator<'_>) -> Result<bool, Fault> {
        let subjects = self.subjects(operator);
        let Some(name) = operator.pick(&subjects) else { return Ok(false) };
        match self {
            Self::Create => create(operator)?,
            Self::Write => write(operator, &name)?,
            Self::Discard => store(operator, &name, 0)?,
            Self::Resize => resize(operator, &name)?,
            Self::Delete => operator.delete_volume(&name)?,
            Self::Snapshot => snapshot(operator, &name)?,
            Self::DeleteSnapshot => delete_snapshot(operator, &name)?,
            Self::Clone => clone(operator, name)?,
            Self::Rollback => roll_back(operator, &name)?,
            Self::Flatten => return flatten(operator, &name),
            Self::Encode => return start_job(operator, &name, "encode", " --erasure 2+2"),
            Self::Thaw => return start_job(operator, &name, "thaw", ""),
            Self::Migrate => return migrate(operator, &name),
            Self::Drain => return drain(operator),
            Self::Backup => back_up(operator, &name)?,
            Self::Restore => return restore(operator),
            Self::Compare => operator.compare(&name)?,
        }
        Ok(true)
    }

    /// The objects that the operation can be applied to. An operation without an object has one empty name.
    fn subjects(self, operator: &Operator<'_>) -> Vec<String> {
        let model = &operator.model;
        let volumes = model.volumes();
        let snapshots = model.snapshots();
        let only = |is_possible: bool, names| if is_possible { names } else { Vec::new() };
        let having = |names: Vec<String>, wanted: &dyn Fn(&str) -> bool| {
            names.into_iter().filter(|name| wanted(name)).collect()
        };
        let has_room = volumes.len() < VOLUMES_MAX;
        match self {
            Self::Create => only(volumes.len() < 2, vec![String::new()]),
            Self::Restore => only(has_room, vec![String::new()]),
            // One drain at a time leaves enough servers.
            Self::Drain => only(operator.number == 0, vec![String::new()]),
            Self::Write | Self::Discard | Self::Encode | Self::Thaw | Self::Migrate => volumes,
            Self::Resize => having(volumes, &|name| model.images[name].blocks() < BLOCKS_MAX),
            Self::Delete => only(volumes.len() > 2, having(volumes, &|v| model.is_deletable(v))),
            Self::Snapshot => only(snapshots.len() < SNAPSHOTS_MAX, volumes),
            Self::DeleteSnapshot => having(snapshots, &|name| model.is_deletable(name)),
            Self::Clone => only(has_room, snapshots),
            Self::Rollback => snapshots,
            Self::Flatten => model.flattenable(),
            Self::Backup | Self::Compare => [volumes, snapshots].concat(),
        }
    }
}

fn exists(shown: Option<&Value>) -> bool {
    shown.is_some()
}

fn create(operator: &mut Operator<'_>) -> Result<(), Fault> {
    let name = operator.new_name();
    let blocks = operator.random.random_range(4 * CHUNK_BLOCKS..7 * CHUNK_BLOCKS);
    let durability = if operator.random.random() { "sync" } else { "flush" };
    let line = format!("volume create {name} --size {} --durability {durability}", blocks * BLOCK);
    operator.ensure(&line, &format!("volume show {name}"), exists)?;
    operator.model.images.insert(name.clone(), Image::default().resized(blocks));
    write(operator, &name)?;
    snapshot(operator, &name)
}

fn write(operator: &mut Operator<'_>, name: &str) -> Result<(), Fault> {
    let tag = operator.random.random_range(1..u64::MAX);
    store(operator, name, tag)
}

/// Writes or, with tag 0, discards up to three chunks. Half of the ranges are whole chunks.
fn store(operator: &mut Operator<'_>, name: &str, tag: u64) -> Result<(), Fault> {
    let size = operator.model.images[name].blocks();
    let unit = if operator.random.random() { CHUNK_BLOCKS } else { 1 };
    let start = operator.random.random_range(0..size / unit) * unit;
    let length = operator.random.random_range(1..=3 * CHUNK_BLOCKS / unit) * unit;
    fill(operator, name, start..size.min(start + length), tag)
}

fn fill(
    operator: &mut Operator<'_>,
    name: &str,
    blocks: Range<usize>,
    tag: u64,
) -> Result<(), Fault> {
    let mut image = operator.model.images[name].clone();
    image.fill(blocks.clone(), tag);
    retry(|| operator.data.write(name, &image, blocks.clone()))?;
    let text = format!("blocks {blocks:?} of {name} hold tag {tag:x}");
    operator.cli.note(&Managed::Ran(text));
    operator.expect(name, &[&image])
}

fn resize(operator: &mut Operator<'_>, name: &str) -> Result<(), Fault> {
    let growth = operator.random.random_range(1..3 * CHUNK_BLOCKS);
    let image = &operator.model.images[name];
    let image = image.resized(image.blocks() + growth);
    let size = image.blocks() * BLOCK;
    let has_grown = |shown: Option<&Value>| shown.is_some_and(|v| v["sizeBytes"] == size);
    let line = format!("volume resize {name} {size}");
    let show = format!("volume show {name}");
    operator.ensure(&line, &show, has_grown)?;
    operator.expect(name, &[&image])
}

fn snapshot(operator: &mut Operator<'_>, volume: &str) -> Result<(), Fault> {
    let name = format!("{volume}@{}", operator.new_name());
    let is_ready = |shown: Option<&Value>| shown.is_some_and(|s| s["state"] == "ready");
    let line = format!("snapshot create {name}");
    let show = format!("snapshot show {name}");
    operator.ensure(&line, &show, is_ready)?;
    let image = operator.model.images[volume].clone();
    operator.model.images.insert(name, image);
    Ok(())
}

fn delete_snapshot(operator: &mut Operator<'_>, name: &str) -> Result<(), Fault> {
    let line = format!("snapshot delete {name} --confirm {}", volume_of(name));
    operator.ensure(&line, &format!("snapshot show {name}"), |shown| shown.is_none())?;
    operator.model.remove(name);
    Ok(())
}

fn clone(operator: &mut Operator<'_>, snapshot: String) -> Result<(), Fault> {
    let name = operator.new_name();
    let image = operator.model.images[&snapshot].clone();
    let line = format!("snapshot clone {snapshot} {name}");
    operator.ensure(&line, &format!("volume show {name}"), exists)?;
    operator.model.parents.insert(name.clone(), snapshot);
    operator.expect(&name, &[&image])
}

/// An unfinished rollback is repeated or cancelled. It never leaves a mix of the two states.
fn roll_back(operator: &mut Operator<'_>, snapshot: &str) -> Result<(), Fault> {
    let volume = volume_of(snapshot);
    // Change the volume, so that the rollback has a write to undo. If the snapshot has an empty chunk, also fill
    // that chunk in the volume, so that the rollback must discard it.
    write(operator, volume)?;
    let hole = operator.model.images[snapshot].hole(CHUNK_BLOCKS);
    if let Some(blocks) = hole.clone() {
        fill(operator, volume, blocks, u64::MAX)?;
    }
    let before = operator.model.images[volume].clone();
    let after = operator.model.images[snapshot].resized(before.blocks());
    let line = format!("snapshot rollback {snapshot} --confirm {volume}");
    let cut = operator.interruption();
    let cancels = operator.random.random();
    let allowed = if operator.cli.run(&line, cut)?.is_ok() {
        vec![&after]
    } else if cancels {
        let mut is_cancelled = false;
        retry(|| {
            let jobs = operator.jobs(volume)?;
            let Some(id) = jobs.iter().find(|id| id.starts_with("rollback")) else { return Ok(()) };
            let reply = operator.cli.run(&format!("job cancel {id}"), None)?;
            is_cancelled |= reply.is_ok();
            Err(Fault::NotYet(format!("{id} is still listed after {}", reply.text)))
        })?;
        if is_cancelled { vec![&before] } else { vec![&before, &after] }
    } else {
        repeat(operator, &line, None)?;
        vec![&after]
    };
    operator.expect(volume, &allowed)?;
    if hole.is_some() && allowed == [&after] {
        operator.cli.note(&Managed::Done("discard by rollback".to_owned()));
    }
    Ok(())
}

/// Runs a command until it succeeds, and returns its output.
fn repeat(
    operator: &mut Operator<'_>,
    line: &str,
    mut cut: Option<Interruption>,
) -> Result<Value, Fault> {
    retry(|| {
        let reply = operator.cli.run(line, cut.take())?;
        if reply.is_ok() { Ok(reply.output) } else { Err(Fault::NotYet(reply.text)) }
    })
}

/// An unfinished flatten is abandoned, so the volume may or may not be a clone.
fn flatten(operator: &mut Operator<'_>, name: &str) -> Result<bool, Fault> {
    let cut = operator.interruption();
    let reply = operator.cli.run(&format!("volume flatten {name}"), cut)?;
    let shown = retry(|| operator.cli.show(&format!("volume show {name}")))?;
    let is_flat = shown.is_some_and(|volume| text(&volume, "parent").is_empty());
    if is_flat {
        operator.model.parents.remove(name);
    } else if reply.is_ok() {
        return Err(Fault::Violation(format!("{}, but the volume is still a clone", reply.text)));
    }
    operator.compare(name)?;
    Ok(is_flat)
}

/// Starts a job that runs in the cluster, watches it briefly and sometimes cancels the volume's jobs. A refusal
/// is normal during faults. Returns whether the job was accepted.
fn start_job(
    operator: &mut Operator<'_>,
    name: &str,
    verb: &str,
    flags: &str,
) -> Result<bool, Fault> {
    let cut = operator.interruption();
    let pause = operator.random.random_range(WATCH_MS);
    let reply = operator.cli.run(&format!("volume {verb} {name}{flags}"), cut)?;
    thread::sleep(Duration::from_millis(pause));
    let jobs = operator.jobs(name)?;
    if operator.random.random_bool(0.3) {
        cancel(operator, &jobs)?;
    }
    operator.compare(name)?;
    Ok(reply.is_ok())
}

fn cancel(operator: &mut Operator<'_>, jobs: &[String]) -> Result<(), Fault> {
    jobs.iter().try_for_each(|id| operator.cli.run(&format!("job cancel {id}"), None).map(drop))
}

/// The live, uncordoned servers, in an order that takes one draw whatever their number.
fn servers(operator: &mut Operator<'_>) -> Result<Vec<String>, Fault> {
    let listed = retry(|| operator.cli.list("node list"))?;
    let usable = listed.iter().filter(|s| s["alive"] == true && s["cordoned"] == false);
    let mut servers: Vec<_> = usable.map(|server| format!("s{}", server["id"])).collect();
    let mut random = StdRng::from_rng(&mut operator.random);
    servers.shuffle(&mut random);
    Ok(servers)
}

fn migrate(operator: &mut Operator<'_>, name: &str) -> Result<bool, Fault> {
    let servers = servers(operator)?;
    let Some(to) = servers.get(..3) else { return Ok(false) };
    start_job(operator, name, "migrate", &format!(" --to {} --probation 500ms", to.join(",")))
}

/// Drains a server for a moment, while the other operators continue.
fn drain(operator: &mut Operator<'_>) -> Result<bool, Fault> {
    let Some(server) = servers(operator)?.pop() else { return Ok(false) };
    let cut = operator.interruption();
    let pause = operator.random.random_range(WATCH_MS);
    let is_started = operator.cli.run(&format!("node drain {server}"), cut)?.is_ok();
    thread::sleep(Duration::from_millis(pause));
    let jobs = operator.jobs(&server)?;
    cancel(operator, &jobs)?;
    // The nemesis may have removed the server, or begun a drain of its own.
    retry(|| {
        let reply = operator.cli.run(&format!("node uncordon {server}"), None)?;
        let is_done = reply.is_ok() || reply.code == Some(NOT_FOUND);
        if is_done { Ok(is_started) } else { Err(Fault::NotYet(reply.text)) }
    })
}

fn back_up(operator: &mut Operator<'_>, name: &str) -> Result<(), Fault> {
    let cut = operator.interruption();
    let backup = repeat(operator, &format!("backup create {name}"), cut)?;
    let image = operator.model.images[name].clone();
    operator.model.backup = Some((text(&backup, "id").to_owned(), image));
    // The temporary snapshot of a killed backup expires.
    let list = format!("snapshot list {}", volume_of(name));
    retry(|| {
        let snapshots = operator.cli.list(&list)?;
        let left = snapshots.iter().find(|snapshot| text(snapshot, "name").starts_with("backup-"));
        left.map_or(Ok(()), |snapshot| Err(Fault::NotYet(format!("left over: {snapshot}"))))
    })
}

/// An unfinished restore is abandoned.
fn restore(operator: &mut Operator<'_>) -> Result<bool, Fault> {
    let Some((id, image)) = operator.model.backup.clone() else { return Ok(false) };
    let name = operator.new_name();
    let cut = operator.interruption();
    let is_done = operator.cli.run(&format!("backup restore {id} {name}"), cut)?.is_ok();
    if is_done {
        operator.expect(&name, &[&image])?;
    } else {
        operator.model.doubtful.insert(name, image);
    }
    Ok(is_done)
}
