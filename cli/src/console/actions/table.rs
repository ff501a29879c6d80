//! Every command and option that a browser can use. No field may name a file, a server or a program.

use std::sync::LazyLock;

use tidewater_proto::rpc::LimitSetting;

use super::{Action, Field, Kind};

const MORE: &str = "More options";
const BACKUPS: &str = "Backups";

pub(in crate::console) static ACTIONS: LazyLock<Vec<Action>> = LazyLock::new(|| {
    [volumes(), copies(), policies(), operations()].into_iter().flatten().collect()
});

fn action(
    command: &'static str,
    title: &'static str,
    note: &'static str,
    fields: impl IntoIterator<Item = Field>,
) -> Action {
    let fields = fields.into_iter().collect();
    Action { id: command.replace(' ', "-"), command, title, note, fields }
}

fn operand(name: &'static str, label: &'static str) -> Field {
    Field::new(Kind::Operand, name, label)
}

fn option(name: &'static str, label: &'static str) -> Field {
    Field::new(Kind::Option, name, label)
}

fn volume() -> Field {
    operand("volume", "Volume")
}

fn confirmation(flag: &'static str) -> Field {
    Field::new(Kind::Confirmation, flag, "Type the name to confirm")
}

fn limits() -> impl Iterator<Item = Field> {
    LimitSetting::ALL.iter().map(|setting| {
        let row = setting.definition();
        option(row.flag, row.name).hint(row.help).if_cleared(format!("--{}=default", row.flag))
    })
}

fn volumes() -> Vec<Action> {
    let new_volume = [
        operand("name", "Name"),
        option("size", "Size").required().hint("Such as 10GiB, up to 64TiB"),
        option("replicas", "Replicas")
            .hint("The default is the cluster's, usually 3")
            .section(MORE),
    ];
    let deleted = || Field::new(Kind::Subject, "volume", "Volume");
    vec![
        action(
            "volume create",
            "Create volume",
            "A volume uses space only as it is written.",
            new_volume.into_iter().chain(limits().map(|field| field.section(MORE))),
        ),
        action(
            "volume resize",
            "Grow volume",
            "A volume cannot shrink again.",
            [
                volume(),
                operand("size", "New size").hint("Such as 20GiB, or +5GiB to add to the size"),
            ],
        ),
        action(
            "volume set",
            "Set limits",
            "Attached programs follow the change. An empty field selects the default.",
            [volume()].into_iter().chain(limits()),
        ),
        action(
            "volume delete",
            "Delete volume",
            "The volume stays in the trash for 24 hours, and is then destroyed with its snapshots.",
            [volume(), confirmation("yes")],
        ),
        action(
            "volume trash restore",
            "Restore volume",
            "The volume returns from the trash with its snapshots.",
            [
                deleted(),
                operand("id", "Id"),
                option("name", "New name").hint("The default is its previous name"),
            ],
        ),
        action(
            "volume trash purge",
            "Destroy volume",
            "The volume, its snapshots and any retired templates cloned from it are destroyed now. This cannot be undone.",
            [deleted(), operand("id", "Id"), confirmation("confirm")],
        ),
    ]
}

fn copies() -> Vec<Action> {
    let snapshot = || Field::new(Kind::Snapshot, "snapshot", "Snapshot");
    vec![
        action(
            "snapshot create",
            "Take snapshot",
            "The snapshot is crash-consistent, and stays until you delete it.",
            [volume(), snapshot()],
        ),
        action(
            "snapshot clone",
            "Clone volume",
            "A clone is a new volume that starts from a snapshot, without copying data.",
            [volume(), snapshot(), operand("name", "Name of the clone")],
        ),
        action(
            "snapshot rollback",
            "Roll back",
            "Everything written since the snapshot is lost. The volume must be detached.",
            [volume(), snapshot(), confirmation("confirm")],
        ),
        action(
            "snapshot delete",
            "Delete snapshot",
            "This cannot be undone.",
            [volume(), snapshot(), confirmation("confirm")],
        ),
        action(
            "backup restore",
            "Restore backup",
            "The backup becomes a new volume. No existing volume changes.",
            [
                operand("backup", "Backup"),
                Field::new(Kind::Repository, "repo", "Repository").required(),
                operand("name", "Name of the new volume"),
                Field::new(Kind::Switch, "group", "Restore its whole group")
                    .hint("In the name, {} then stands for each original name")
                    .section(MORE),
            ],
        ),
    ]
}

fn policy_fields() -> Vec<Field> {
    let lines =
        |name, label, if_cleared| Field::new(Kind::Lines, name, label).if_cleared(if_cleared);
    let count = |name, label| option(name, label).if_cleared(format!("--{name}=0"));
    vec![
        operand("policy", "Policy"),
        lines("volume", "Volumes", "--no-volumes").hint("One name per line"),
        lines("prefix", "Prefixes", "--no-prefixes")
            .hint("Such as prod/, or * for all; covers later volumes too"),
        Field::new(Kind::Schedule, "schedule", "Schedule")
            .required()
            .hint("An interval, such as 1h, or times of day, such as 02:00, 14:00"),
        count("keep-hourly", "Keep hourly"),
        count("keep-daily", "Keep daily"),
        count("keep-weekly", "Keep weekly"),
        count("keep-monthly", "Keep monthly"),
        count("keep-last", "Keep newest"),
        option("time-zone", "Time zone").if_cleared("--time-zone=UTC"),
        Field::new(Kind::Repository, "repo", "Repository")
            .if_cleared("--no-repo")
            .hint("Without counts below, backups are kept like snapshots")
            .section(BACKUPS),
        count("backup-keep-hourly", "Hourly backups").section(BACKUPS),
        count("backup-keep-daily", "Daily backups").section(BACKUPS),
        count("backup-keep-weekly", "Weekly backups").section(BACKUPS),
        count("backup-keep-monthly", "Monthly backups").section(BACKUPS),
        count("backup-keep-last", "Newest backups").section(BACKUPS),
        Field::new(Kind::Switch, "together", "Snapshot all its volumes at one instant")
            .if_cleared("--together=false")
            .section(MORE),
        lines("group", "Groups", "--no-groups")
            .hint("Prefixes whose volumes are snapshotted at one instant")
            .section(MORE),
    ]
}

fn policies() -> Vec<Action> {
    let policy = || operand("policy", "Policy");
    // The command asks for a confirmation only if the change deletes copies, and its question counts them.
    let review = || {
        let dry_run = Field::new(Kind::Switch, "dry-run", "Dry run")
            .hint("Only shows the copies that would be deleted");
        [dry_run, Field { required: false, ..confirmation("confirm") }]
    };
    // A form omits an optional field that is unchanged, which keeps the command short.
    let changed_fields = policy_fields()
        .into_iter()
        .map(|field| Field { required: field.kind == Kind::Operand, ..field });
    vec![
        action(
            "policy create",
            "Create policy",
            "A policy takes snapshots on a schedule. Without any count, it keeps those of the last hours, 24 hourly ones and 14 daily ones.",
            policy_fields().into_iter().map(|field| Field { if_cleared: None, ..field }),
        ),
        action(
            "policy set",
            "Change policy",
            "If the new rules delete snapshots or backups, the form counts them and asks first.",
            changed_fields.chain(review()),
        ),
        action(
            "policy add",
            "Add to policy",
            "The volume stays in its other policies.",
            [policy(), volume()].into_iter().chain(review()),
        ),
        action(
            "policy delete",
            "Delete policy",
            "The policy takes no more snapshots or backups. Those that exist are kept.",
            [policy(), confirmation("yes")],
        ),
    ]
}

fn operations() -> Vec<Action> {
    let decision = || [Field::new(Kind::Subject, "volume", "Volume"), operand("id", "Decision")];
    vec![
        action("decision approve", "Approve decision", "The move starts now.", decision()),
        action(
            "decision veto",
            "Veto decision",
            "A pending move is dropped. A handover or an unfinished copy is undone.",
            decision(),
        ),
        action(
            "predict follow",
            "Move data to its reader",
            "A migration moves the volume to the servers nearest to the host that reads it.",
            [volume(), Field::new(Kind::Switch, "now", "Now")],
        ),
        action(
            "job cancel",
            "Cancel job",
            "The job ends and leaves its volume usable. A rollback is undone.",
            [operand("id", "Job")],
        ),
        action(
            "host maintenance start",
            "Start maintenance",
            "The host's work moves away, if the cluster can do without it. Stop the host only once this is done.",
            [
                operand("host", "Host"),
                option("rebuild-after", "Rebuild after").hint(
                    "How long the host may be down before its data is rebuilt; the default is 1h",
                ),
            ],
        ),
        action(
            "host maintenance end",
            "End maintenance",
            "This waits until the host is up and its replicas have caught up.",
            [operand("host", "Host")],
        ),
    ]
}
