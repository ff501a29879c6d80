//! Random histories: `apply` never panics, is a function of the log (INV-META), and keeps the rules that
//! the servers rely on.

use std::collections::{BTreeMap, BTreeSet};

use proptest::{prelude::*, sample::Index};
use tidewater_proto::{
    erasure::{BASES_MAX, BaseState, Coding, CodingPolicy, Scheme},
    ids::{Epoch, ReplicaId, Revision, SegmentId, ServerId, SessionId, Token, VolumeId},
    record::{SegmentRecord, SetChange},
    rpc,
};

use super::apply;
use crate::{
    state::{
        ClusterState,
        command::{
            Active, AddLearner, Attach, ChangeSet, Command, CreateSegment, CreateVolume,
            LearnerSource, Proposal, Terms,
        },
        erasure::{self, Change},
        handover, layout, migration,
        precondition::Precondition,
        quota,
        rows::{AttachMode, AttachmentRow, Holder, Liveness},
        table::Single,
    },
    testing::{MIB, register, volume},
};

const SERVERS: u64 = 6;
const NAMES: [&str; 2] = ["a", "b"];

/// A command, some of whose arguments are chosen from the state when it is proposed.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "a history is short")]
enum Step {
    Fixed(Command),
    Place { server: Index, index: u32 },
    Active { segment: Index },
    Change { segment: Index, replica: Index, kind: u8, stale: bool },
    Return { segment: Index, to: Index, with: Option<Index> },
    Learn { segment: Index, former: Option<Index>, server: u64 },
    Retire { segment: Index, replica: Index },
    Deleted { segment: Index, server: u64 },
    Detach { session: u64, force: bool },
    Code { segment: Index, base: Index, kind: u8, server: u64 },
}

fn name() -> impl Strategy<Value = String> {
    prop::sample::select(&NAMES[..]).prop_map(str::to_owned)
}

fn guarded_rename(name: String, to: String, id: VolumeId) -> Command {
    let preconditions = vec![
        Precondition::Volume { name: name.clone(), id: id.0 },
        Precondition::HarmlessRename { name: name.clone(), to: to.clone() },
    ];
    Command::Guarded { preconditions, command: Command::RenameVolume { name, to }.into() }
}

/// Sets a volume's IOPS target, or clears its SLO.
fn slo_command(volume: String, iops: Option<u64>) -> Command {
    use crate::state::slo::{Op, Slo, Subject};
    let subject = Subject::Volume(volume);
    let actor = String::new();
    Command::Slo(match iops {
        Some(_) => Op::Set { subject, slo: Slo { iops, ..Slo::default() }, actor },
        None => Op::Clear { subject, actor },
    })
}

/// Sets or clears a volume's erasure policy, or orders it to encode or thaw.
fn erasure_command(volume: String, kind: u8) -> Command {
    let policy = CodingPolicy { scheme: Scheme { data: 2, parity: 2 }, cold_after_ms: None };
    Command::Erasure(match kind {
        0 => erasure::Op::Encode { volume },
        1 => erasure::Op::Thaw { volume },
        _ => erasure::Op::SetPolicy { volume, policy: (kind > 2).then_some(policy) },
    })
}

fn handover_command(volume: String, id: u64, kind: u8) -> Command {
    let host = "h".to_owned();
    let session = SessionId(id);
    Command::Handover(match kind {
        0 => handover::Op::Withdraw { volume, host },
        1 => handover::Op::Expire { volume: VolumeId(id) },
        2 | 3 => handover::Op::Claim { session, force: kind == 3 },
        4 => handover::Op::Yield { session },
        8 => handover::Op::Decline { session },
        9 => handover::Op::SkipSnapshot { session, cause: String::new() },
        _ => handover::Op::Announce { volume, host, lifetime_ms: 1_000 },
    })
}

fn monitoring_command(name: String, kind: u8) -> Command {
    use crate::state::{
        inventory::{self, Entry, Role},
        webhooks::{Change, Hook, Kind, Op, SecretUrl, Topic},
    };

    let topic = Topic { subject: name.clone(), ..Topic::default() };
    let hook = Hook { url: SecretUrl::new(name.clone()), every_ms: 0 };
    Command::Webhooks(match kind {
        0 | 1 => Op::Set { kind: Kind::Notifications, hook: Some(hook) },
        2 => Op::Set { kind: Kind::Notifications, hook: None },
        3 => Op::Announce(vec![Change::Raise { topic, message: name }]),
        4 => Op::Announce(vec![Change::Clear { key: topic.key() }]),
        5 => Op::Delivered { through: 2 },
        _ => {
            let entry =
                Entry { role: Role::Meta, host: name.clone(), metrics: None, disks: vec![] };
            return Command::Inventory(inventory::Op::Record(vec![(name, Some(entry))]));
        }
    })
}

fn trail_command(server: ServerId, kind: u8) -> Command {
    use crate::state::trail::Op;
    Command::Trail(match kind {
        0 | 1 => Op::ServerDown { server, is_shutdown: kind == 0 },
        2 => Op::ServerUp { server },
        3 => Op::ServerDrained { server },
        4 => Op::DeviceDrained { server, device: "d".to_owned() },
        _ => Op::EndBursts,
    })
}

fn clients_command(volume: String, id: u64, kind: u8) -> Command {
    use crate::state::clients::{Mark, Op, Stage, Update};
    let client = "192.0.2.7".to_owned();
    if kind == 0 {
        return Command::Clients(Op::Forget { volume, client });
    }
    let mark = Mark {
        id,
        client,
        identity: "{}".to_owned(),
        volume: VolumeId(1),
        tenure: id,
        snapshot: 0,
        size_bytes: MIB,
        stage: if kind == 1 { Stage::Stale } else { Stage::Recorded },
        recorded_ms: 0,
    };
    let other = |wanted| if kind == wanted { vec![id + 1] } else { Vec::new() };
    let update = Update { volume, marks: vec![mark], replaced: other(2), removed: other(3) };
    Command::Clients(Op::Update(update))
}

fn host_command(id: u64, kind: u8) -> Command {
    use crate::{
        state::hosts::{Op, Purpose},
        testing::withdrawal,
    };
    let name = format!("host-{id}");
    match kind {
        0 => withdrawal(id, Purpose::Maintenance { rebuild_after_ms: 1 }),
        1 => withdrawal(id, Purpose::Removal),
        2 => Command::Host(Op::NameMetaNodes { hosts: vec![(id, name)] }),
        3 => Command::Host(Op::Return { name }),
        4 => Command::Host(Op::FinishRemoval { name }),
        _ => Command::Host(Op::RemoveServers { name }),
    }
}

/// Restores a volume or a setting of a lost cluster.
fn settings_command(name: String, id: u64, kind: u8) -> Command {
    use crate::state::{
        failover::Definition,
        settings::{Op, Subject, Value},
        standby::{Backup, Source},
    };
    let cluster = "lost".to_owned();
    let value = match kind {
        0 => Value::Program { definition: Box::<Definition>::default(), paused: id == 1 },
        1 => Value::VolumePolicy(name.clone()),
        2 if name == NAMES[0] => {
            let steps = "volume a".repeat(id as usize % 2);
            return Command::Settings(Op::RecordUnrestored { cluster, steps });
        }
        2 => Value::DefaultReplicas(id as u8 * 2),
        _ => {
            let source = Source { cluster, volume_id: id, volume: name };
            let backup = Backup::default();
            return Command::Settings(Op::RecordVolume { volume: VolumeId(id), source, backup });
        }
    };
    let subject = Subject { kind: kind.to_string(), name, volumes: vec![id] };
    Command::Settings(Op::Apply { cluster, subject, value })
}

/// Omits standby updates, which need an ordered series of commands. The standby module's tests cover them.
fn standby_command(name: String, kind: u8) -> Command {
    use crate::state::standby::{Op, Source};
    let source = Source { cluster: "far".to_owned(), volume_id: 1, volume: name.clone() };
    Command::Standby(match kind {
        0 => Op::Prepare { volume: volume(&name, 3), source, may_create: true },
        1 => Op::Expect { volume: name, every_ms: Some(1_000) },
        _ => Op::Promote { volumes: vec![name], force: kind == 2 },
    })
}

/// Creates an encrypted volume, or sets slots, which may be stale or belong to another master key.
fn keys_command(name: &str, id: u64, generation: u64, kind: u8) -> Command {
    let master_id = if kind == 2 { "other" } else { "m" }.to_owned();
    let keys = (kind != 3).then(|| rpc::KeySlots { master_id, slots: vec![kind.to_string()] });
    match kind {
        0 | 1 => Command::CreateVolume(CreateVolume { keys, ..volume(name, 3) }),
        _ => Command::SetKeys(rpc::VolumeKeys { volume: id, generation, keys }),
    }
}

fn labels_command(name: String, kind: u8) -> Command {
    let labels = [(format!("k{}", kind % 2), kind.to_string())].into();
    if kind == 0 {
        return Command::CreateVolume(CreateVolume { labels, ..volume(&name, 3) });
    }
    let remove = vec![format!("k{}", 1 - kind % 2)];
    Command::ChangeLabels(crate::state::labels::ChangeLabels { volume: name, set: labels, remove })
}

fn certificates_command(name: String, kind: u8) -> Command {
    use crate::state::certificates::{LineRow, ListOrder, Op};
    let uris = vec!["urn:tidewater:role:server".to_owned()];
    Command::Certificates(match kind {
        0 => Op::SetIssuer { name, chain: String::new() },
        1 => Op::OrderList(ListOrder { number: 1, serials: [name.into_bytes()].into() }),
        2 => Op::Record { line: name, row: Box::default() },
        _ => Op::Record {
            line: name.clone(),
            row: Box::new(LineRow { name, uris, ..LineRow::default() }),
        },
    })
}

fn protection_command(name: String, kind: u8) -> Command {
    use crate::state::protection::Op;
    let settings = Box::new(rpc::PolicySettings {
        volumes: vec![name.clone()],
        every_ms: 1_000,
        keep: Some(rpc::KeepRules { last: kind.into(), ..rpc::KeepRules::default() }),
        ..rpc::PolicySettings::default()
    });
    Command::Protection(match kind {
        0..=2 => Op::Set { name, settings, revision: 0 },
        3 => Op::Delete { name },
        _ => Op::Assign { volume: name.clone(), policy: (kind == 4).then_some(name) },
    })
}

fn backup_command(name: String, kind: u8) -> Command {
    use crate::state::backup::{
        CheckReport, CheckRow, Coverage, DamagedBackups, LastBackup, Op, Problem, Report, Stored,
    };
    let location = "far".to_owned();
    Command::Backup(match kind {
        0 => Op::Forget { location, program: None },
        1 | 2 => Op::Expect { volume: name, every_ms: (kind == 1).then_some(1_000) },
        3 => {
            let last = LastBackup { id: name, snapshot_id: 1, snapshot_ms: 1, finished_ms: 0 };
            let stored = Stored { repository: "r".to_owned(), last };
            Op::RecordIn { volume: VolumeId(1), location, stored }
        }
        7 => {
            let damaged = [(name, DamagedBackups { count: 1, newest: "b".to_owned() })].into();
            let found = CheckRow { verified_ms: 5, damaged };
            Op::ReportCheck(Box::new(CheckReport { location, program: None, found }))
        }
        _ => Op::Report(Box::new(Report {
            coverage: Coverage {
                location,
                prefix: String::new(),
                follows: kind > 4,
                program: None,
            },
            every_ms: Some(1_000),
            replaces_interval: true,
            problems: vec![Problem { volume: name, kind: 1, message: String::new() }],
            is_partial: kind == 6,
        })),
    })
}

fn step() -> impl Strategy<Value = Step> {
    use AttachMode::{Exclusive, ReadOnly, Shared};
    let mode = prop::sample::select(vec![Exclusive, Shared, ReadOnly]);
    let id = (1_u64..4).prop_map(VolumeId);
    let server = 1..=SERVERS;
    let attach = (name(), mode, any::<bool>(), 0_u8..6).prop_map(|(volume, mode, take_over, r)| {
        let holder = Holder { host: "h".to_owned(), ..Holder::default() };
        let request = format!("r{r}");
        Command::Attach(Attach {
            volume,
            mode,
            holder,
            take_over,
            take_over_own: false,
            terms: Terms { accepts_handover: true, ..Terms::default() },
            request,
            liveness: Liveness::Unmonitored,
        })
    });
    prop_oneof![
        1 => (name(), 1_u8..=4).prop_map(|(name, replicas)| Step::Fixed(Command::CreateVolume(volume(&name, replicas)))),
        1 => (1_u64..9, prop::option::of((name(), name()))).prop_map(|(s, to)| Step::Fixed(Command::AttributeAttachment { session: SessionId(s), to })),
        1 => (name(), 1_u64..4).prop_map(|(name, request)| Step::Fixed(Command::GrowVolume { name, added_bytes: MIB, request })),
        1 => name().prop_map(|name| Step::Fixed(Command::DeleteVolume { name, keep_ms: 1 })),
        1 => (name(), name(), id.clone()).prop_map(|(name, to, id)| Step::Fixed(guarded_rename(name, to, id))),
        1 => id.clone().prop_map(|id| Step::Fixed(Command::RestoreVolume { id, name: String::new() })),
        1 => id.clone().prop_map(|id| Step::Fixed(Command::PurgeVolume { id, deletion: None })),
        1 => (id, 1_u64..200, 0_u64..9).prop_map(|(id, at, waited_ms)| Step::Fixed(Command::AgeTrash { id, deletion: Revision(at), waited_ms })),
        2 => (server.clone(), 1_u64..4).prop_map(|(id, run)| Step::Fixed(Command::RegisterServer(register(id, run)))),
        3 => (server.clone(), 0_u8..7).prop_map(|(id, kind)| Step::Fixed(host_command(id, kind))),
        2 => (server.clone(), 0_u8..6).prop_map(|(id, kind)| Step::Fixed(trail_command(ServerId(id), kind))),
        1 => server.clone().prop_map(|id| Step::Fixed(Command::RemoveServer { server: ServerId(id) })),
        1 => (name(), prop::option::of(0_u64..3)).prop_map(|(name, iops)| Step::Fixed(slo_command(name, iops))),
        1 => name().prop_map(|subject| Step::Fixed(Command::RecordConsoleAction { actor: String::new(), subject, command: "tidewater".into() })),
        1 => name().prop_map(|volume| Step::Fixed(Command::Migration(migration::Op::Unpin { volume, actor: String::new() }))),
        5 => (name(), 0_u8..8).prop_map(|(name, kind)| Step::Fixed(erasure_command(name, kind))),
        24 => (any::<Index>(), any::<Index>(), 0_u8..10, server.clone())
            .prop_map(|(segment, base, kind, server)| Step::Code { segment, base, kind, server }),
        1 => prop_oneof![
            prop::option::of(0..7_u8).prop_map(|replicas| layout::Op::DefaultReplicas { replicas }),
            (1..4_u64, any::<bool>()).prop_map(|(node, is_witness)| layout::Op::Role { node, is_witness }),
            (1..4_u64).prop_map(|node| layout::Op::ChooseLeader { node }),
        ].prop_map(|op| Step::Fixed(Command::Layout(op))),
        1 => (name(), prop::option::of(0..640 * MIB)).prop_map(|(prefix, limit_bytes)| Step::Fixed(Command::Quota(quota::Op::Prefix { prefix, limit_bytes }))),
        1 => (name(), 0_u8..4).prop_map(|(name, kind)| Step::Fixed(standby_command(name, kind))),
        2 => (name(), 1_u64..4, 0_u8..5).prop_map(|(name, id, kind)| Step::Fixed(settings_command(name, id, kind))),
        1 => (name(), 0_u8..8).prop_map(|(name, kind)| Step::Fixed(backup_command(name, kind))),
        1 => (name(), 0_u8..6).prop_map(|(name, kind)| Step::Fixed(protection_command(name, kind))),
        2 => (name(), 1_u64..4, 1_u64..3, 0_u8..8).prop_map(|(name, id, generation, kind)| Step::Fixed(keys_command(&name, id, generation, kind))),
        1 => (name(), 0_u8..4).prop_map(|(name, kind)| Step::Fixed(labels_command(name, kind))),
        1 => (name(), 0_u8..4).prop_map(|(name, kind)| Step::Fixed(certificates_command(name, kind))),
        2 => (name(), 0_u8..7).prop_map(|(name, kind)| Step::Fixed(monitoring_command(name, kind))),
        3 => attach.prop_map(Step::Fixed),
        1 => (name(), 1_u64..4, 0_u8..5).prop_map(|(name, id, kind)| Step::Fixed(clients_command(name, id, kind))),
        4 => (name(), 1_u64..5, 0_u8..10).prop_map(|(name, id, kind)| Step::Fixed(handover_command(name, id, kind))),
        1 => (1_u64..9, 0_u64..9).prop_map(|(s, t)| Step::Fixed(Command::AttachReady { session: SessionId(s), token: Token(t) })),
        6 => (any::<Index>(), 0_u32..3).prop_map(|(server, index)| Step::Place { server, index }),
        6 => any::<Index>().prop_map(|segment| Step::Active { segment }),
        12 => (any::<Index>(), any::<Index>(), 0_u8..9, prop::bool::weighted(0.1))
            .prop_map(|(segment, replica, kind, stale)| Step::Change { segment, replica, kind, stale }),
        3 => any::<(Index, Index, Option<Index>)>().prop_map(|(segment, to, with)| Step::Return { segment, to, with }),
        6 => (any::<Index>(), any::<Option<Index>>(), server.clone())
            .prop_map(|(segment, former, server)| Step::Learn { segment, former, server }),
        2 => (any::<Index>(), any::<Index>()).prop_map(|(segment, replica)| Step::Retire { segment, replica }),
        3 => (any::<Index>(), server).prop_map(|(segment, server)| Step::Deleted { segment, server }),
        2 => (1_u64..9, any::<bool>()).prop_map(|(session, force)| Step::Detach { session, force }),
        2 => (name(), 1_u64..5, 0_u8..7).prop_map(|(name, id, kind)| Step::Fixed(super::live::tests::any_command(&name, id, kind))),
    ]
}

fn records(state: &ClusterState) -> Vec<SegmentRecord> {
    let volumes = state.volumes.iter().map(|(&id, _)| id);
    volumes.flat_map(|id| state.segments_of(id, 0)).map(|r| r.as_ref().clone()).collect()
}

fn pick(records: &[SegmentRecord], index: Index) -> Option<&SegmentRecord> {
    (!records.is_empty()).then(|| index.get(records))
}

fn any_replica(record: &SegmentRecord, index: Index) -> ReplicaId {
    index.get(&record.copies().copied().collect::<Vec<_>>()).replica
}

/// A change of the record's coding, which may well be out of turn.
fn coding_change(record: &SegmentRecord, base: Index, kind: u8, server: u64) -> Change {
    let Coding { policy, bases, .. } = &record.coding;
    if kind == 0 || bases.is_empty() {
        let width = policy.map_or(4, |policy| policy.scheme.width());
        let servers = (server..).take(width).map(|id| ServerId(id % SERVERS + 1)).collect();
        return Change::Begin { revision: record.revision, servers };
    }
    let chosen = base.get(bases);
    let column = base.index(4);
    let base = chosen.id;
    let epoch = record.epoch;
    let old = chosen.fragments[column].id;
    let new = chosen.fragments[column].replacement.map_or(old, |new| new.id);
    match kind {
        1 | 2 => {
            let hashes = vec![[1; 32]; chosen.fragments.len()];
            Change::Built { base, epoch, chunks: Box::new((0..3).collect()), hashes }
        }
        3 => Change::drain(chosen, ""),
        4 => Change::Retire { base, epoch },
        5 => Change::Damaged { base, fragment: new },
        6 | 7 => Change::Replace { base, column, old, to: ServerId(server), reason: String::new() },
        8 => Change::Swap { base, old, new },
        _ => Change::Hold { until_ms: server },
    }
}

/// A return of a recovering set, which may name replicas that are not returnable.
fn return_command(
    records: &[SegmentRecord],
    segment: Index,
    to: Index,
    with: Option<Index>,
) -> Option<Command> {
    let recovering: Vec<_> = records.iter().filter(|record| record.is_recovering()).collect();
    let record = *(!recovering.is_empty()).then(|| segment.get(&recovering))?;
    let with = with.map(|with| any_replica(record, with));
    let change = SetChange::Return { to: any_replica(record, to), with };
    Some(Command::ChangeSet(ChangeSet::of(record, change, "", "")))
}

/// The command that `step` means in this state; none if there is nothing to choose from.
fn resolve(state: &ClusterState, step: &Step) -> Option<Command> {
    let records = records(state);
    Some(match step {
        Step::Fixed(command) => command.clone(),
        Step::Place { server, index } => {
            let live: Vec<_> = state.volumes.iter().filter(|(_, v)| v.trashed.is_none()).collect();
            let (&volume, row) = *(!live.is_empty()).then(|| server.get(&live))?;
            let servers: Vec<_> = state.servers.iter().map(|(&id, _)| id).collect();
            let servers = servers.into_iter().take(row.replicas.into()).collect();
            let segment = SegmentId { volume, index: *index };
            Command::CreateSegment(CreateSegment { segment, servers })
        }
        Step::Active { segment } => {
            let record = pick(&records, *segment)?;
            let segment = record.segment;
            let epoch = record.epoch;
            let token = record.token;
            let reports = vec![Active { segment, epoch, token }];
            Command::ReportActive { server: record.primary_member().server, reports }
        }
        Step::Change { segment, replica, kind, stale } => {
            let record = pick(&records, *segment)?;
            let replica = any_replica(record, *replica);
            let change = match kind {
                0 => SetChange::Remove { replica },
                1 => SetChange::Lost { replica },
                2 => SetChange::Promote { replica },
                3 => SetChange::Withdraw,
                4 => SetChange::Handover { to: replica },
                5 => SetChange::Force { keep: replica, damaged: *stale },
                6 => SetChange::Damaged { replica },
                7 => SetChange::Recover { keep: replica },
                _ => SetChange::Replace { to: replica },
            };
            Command::ChangeSet(ChangeSet {
                segment: record.segment,
                expected_epoch: Epoch(record.epoch.0 - u64::from(*stale)),
                change,
                proposer: Some(record.primary_member().server),
                actor: String::new(),
                reason: String::new(),
            })
        }
        Step::Return { segment, to, with } => return_command(&records, *segment, *to, *with)?,
        Step::Learn { segment, former, server } => {
            let record = pick(&records, *segment)?;
            let source = match former {
                Some(index) if server % 2 == 0 => LearnerSource::Slow(any_replica(record, *index)),
                Some(index) => LearnerSource::Former(any_replica(record, *index)),
                None => LearnerSource::Spare(ServerId(*server)),
            };
            let segment = record.segment;
            let expected_epoch = record.epoch;
            Command::AddLearner(AddLearner {
                segment,
                expected_epoch,
                source,
                reason: String::new(),
            })
        }
        Step::Retire { segment, replica } => {
            let record = pick(&records, *segment)?;
            Command::Retire {
                segment: record.segment,
                replica: any_replica(record, *replica),
                expected_epoch: record.epoch,
                reason: String::new(),
            }
        }
        Step::Deleted { segment, server } => {
            let server = ServerId(*server);
            let purged = state.retired_on(server).map(|key| (key.segment, key.replica)).next();
            let named = pick(&records, *segment).and_then(|record| {
                let member = record.retired.iter().find(|member| member.server == server)?;
                Some((record.segment, member.replica))
            });
            Command::ReportDeleted { server, copies: named.into_iter().chain(purged).collect() }
        }
        Step::Code { segment, base, kind, server } => {
            let record = pick(&records, *segment)?;
            coding_change(record, *base, *kind, *server).of(record.segment)
        }
        Step::Detach { session, force } => {
            Command::Detach { session: SessionId(*session), force: *force }
        }
    })
}

/// Asserts the invariants of a segment record.
fn check_record(state: &ClusterState, record: &SegmentRecord) {
    assert!(record.member(record.primary).is_some(), "primary is no member: {record:?}");
    assert!(record.members.len() <= usize::from(record.replicas) + 1, "{record:?}");
    let holders: Vec<_> =
        record.members.iter().chain(&record.learners).chain(&record.former).collect();
    let learns = |aside: &ReplicaId| record.learners.iter().any(|l| l.replica == *aside);
    assert!(record.aside.iter().all(learns), "`aside` lists a non-learner: {record:?}");
    assert!(!record.is_recovering() || record.members.len() == 1, "{record:?}");
    for absent in &record.recovery.absent {
        assert!(record.former.iter().any(|former| former.replica == absent.replica), "{record:?}");
    }
    for &replica in &record.recovery.returnable {
        let is_former = record.former.iter().any(|former| former.replica == replica);
        let is_touched =
            record.recovery.followers.contains(&replica) || record.recovery.is_discarded(replica);
        assert!(record.is_recovering() && is_former && !is_touched, "INV-RETURN: {record:?}");
    }
    let has_discarded = record.recovery.absent.iter().any(|absent| absent.discarded);
    let is_below_floor = record.members.len() < usize::from(record.floor);
    assert!(!has_discarded || record.is_recovering() == is_below_floor, "INV-RETURN: {record:?}");
    let distinct: BTreeSet<_> = holders.iter().map(|member| member.server).collect();
    assert_eq!(distinct.len(), holders.len(), "two copies on a server: {record:?}");
    for member in &holders {
        assert!(state.servers.contains(&member.server), "copy on an unknown server: {record:?}");
    }
    let run = state.servers.get(&record.primary_member().server).expect("checked").run;
    assert_eq!(record.primary_run, run, "the primary's run is its server's: {record:?}");
    let volume = state.volumes.get(&record.segment.volume).expect("segment of a volume");
    assert_eq!(record.token, volume.token, "{record:?}");
    if record.is_active() {
        assert!(record.members.iter().all(|m| !m.fresh), "active and fresh: {record:?}");
    }
}

/// Asserts the invariants of a record's bases.
fn check_coding(state: &ClusterState, record: &SegmentRecord) {
    let coding = &record.coding;
    assert_eq!(coding.policy.as_ref(), state.erasure.policies.get(&record.segment.volume));
    assert!(coding.bases.len() <= BASES_MAX, "{record:?}");
    for base in &coding.bases {
        let servers: BTreeSet<_> = base.fragments.iter().map(|f| f.server).collect();
        assert_eq!(servers.len(), base.scheme.width(), "two fragments on a server: {record:?}");
        let is_verified = base.is_built() && base.fragments.iter().all(|f| f.hash.is_some());
        assert!(base.state != BaseState::Ready || is_verified, "{record:?}");
    }
    for at in coding.locations() {
        assert!(state.servers.contains(&at.server), "fragment on an unknown server: {record:?}");
        let is_unique = record.copies().all(|member| member.replica != at.id);
        assert!(is_unique, "a live fragment is retired or has a replica's id: {record:?}");
    }
}

/// Earlier values, kept to check invariants that span state transitions.
#[derive(Default)]
struct History {
    epochs: BTreeMap<SegmentId, (Epoch, BTreeSet<ServerId>, ReplicaId)>,
    servers: BTreeMap<ReplicaId, (SegmentId, ServerId)>,
    tokens: BTreeMap<VolumeId, Token>,
    fragments: BTreeSet<ReplicaId>,
}

impl History {
    /// A fragment leaves its base only by being retired, so that its server deletes it.
    fn check_fragments(&mut self, state: &ClusterState) {
        let records = records(state);
        let live = records.iter().flat_map(|r| r.coding.locations()).map(|at| at.id).collect();
        let retired = records.iter().flat_map(|r| &r.retired).map(|member| member.replica);
        let retired: BTreeSet<_> =
            retired.chain(state.retired.iter().map(|(key, _)| key.replica)).collect();
        let before = std::mem::replace(&mut self.fragments, live);
        assert!(
            before.difference(&self.fragments).all(|id| retired.contains(id)),
            "a fragment leaked"
        );
    }

    fn check(&mut self, state: &ClusterState) {
        self.check_fragments(state);
        for record in records(state) {
            check_record(state, &record);
            check_coding(state, &record);
            let members: BTreeSet<_> = record.members.iter().map(|m| m.server).collect();
            let now = (record.epoch, members, record.primary);
            if let Some(before) = self.epochs.insert(record.segment, now.clone()) {
                assert!(before.0 <= now.0, "epoch went back (INV-EPOCH): {record:?}");
                assert!(
                    before.0 < now.0 || before == now,
                    "set changed within an epoch: {record:?}"
                );
            }
            for member in record.copies() {
                let home = (record.segment, member.server);
                let first = *self.servers.entry(member.replica).or_insert(home);
                assert_eq!(first, home, "replica id used again: {record:?}");
            }
        }
        for (&id, volume) in state.volumes.iter() {
            let before = self.tokens.insert(id, volume.token).unwrap_or_default();
            assert!(before <= volume.token, "token went back (INV-FENCE)");
            let has_destination = state.attachments_of(id).any(AttachmentRow::is_incoming);
            let is_used = state.handover(id).is_some_and(|h| h.stage != handover::Stage::Announced);
            assert_eq!(has_destination, is_used, "INV-HANDOVER");
            assert!(volume.handover.is_none() || state.lock_holder(id).is_some(), "no source");
        }
        for (_, attachment) in state.attachments.iter() {
            let volume = state.volumes.get(&attachment.volume).expect("attached volume");
            assert_eq!(attachment.token, volume.token, "{attachment:?}");
        }
    }
}

/// Commands that initialise the cluster and register all servers.
fn initial() -> Vec<Command> {
    let init = Command::init("u".to_owned(), MIB);
    let servers = (1..=SERVERS).map(|id| Command::RegisterServer(register(id, 1)));
    std::iter::once(init).chain(servers).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn random_histories_keep_the_invariants_and_replay_to_the_same_hash(
        steps in prop::collection::vec(step(), 1..190)
    ) {
        let mut state = ClusterState::default();
        let mut log = initial();
        let mut rows = BTreeMap::new();
        let mut history = History::default();
        let mut revision = 0;
        for command in &log {
            revision += 1;
            run(&mut state, revision, command.clone(), &mut rows);
        }
        for step in &steps {
            let Some(command) = resolve(&state, step) else { continue };
            revision += 1;
            log.push(command.clone());
            let before = state.hash();
            let events: Vec<_> = state.events.values().cloned().collect();
            let rejected = !run(&mut state, revision, command, &mut rows);
            prop_assert!(state.events.values().take(events.len()).eq(&events), "an event has changed");
            prop_assert!(!rejected || before == state.hash(), "a rejected command changed something");
            let stale = matches!(step, Step::Change { stale: true, .. });
            prop_assert!(rejected || !stale, "a change of a past epoch was applied");
            history.check(&state);
        }

        for row in state.events.values() {
            prop_assert!(crate::narrative::has_sentence(row), "no sentence describes {row:?}");
        }

        let mut replayed = ClusterState::default();
        let mut again = BTreeMap::new();
        for (revision, command) in (1..).zip(log) {
            run(&mut replayed, revision, command, &mut again);
        }
        prop_assert_eq!(replayed.hash(), state.hash());
        let loaded = ClusterState::load(rows).expect("own rows");
        prop_assert_eq!(loaded.hash(), state.hash());
        prop_assert_eq!(&loaded.index, &state.index);
        prop_assert_eq!(loaded.header.counters.get(&Single), state.header.counters.get(&Single));
    }
}

/// Applies a command and stores the changed rows. Returns whether the command was accepted.
fn run(
    state: &mut ClusterState,
    revision: u64,
    command: Command,
    rows: &mut BTreeMap<Vec<u8>, Vec<u8>>,
) -> bool {
    let proposal = Proposal { now_ms: revision, command };
    let accepted = apply(state, Revision(revision), &proposal).is_ok();
    for (key, row) in state.drain_changes() {
        match row {
            Some(row) => rows.insert(key, row),
            None => rows.remove(&key),
        };
    }
    state.drain_touched();
    accepted
}
