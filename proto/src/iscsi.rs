//! The names of an iSCSI target's parts.
//!
//! A target is the supervised program `iscsi/NAME`. Its first volume is the disk that initiators see, and its second is
//! `.iscsi/state/NAME`. The volume `.iscsi/access/NAME` holds its CHAP secrets. That volume is not the program's, so
//! that an operator can write it while the target runs. The target's name comes last, so that grants can end with `*`.

/// Starts the names of the targets' programs.
pub const PROGRAM_PREFIX: &str = "iscsi/";
/// Starts the names of the helper volumes. Only a grant that also starts with it covers them.
pub const RESERVED_PREFIX: &str = ".iscsi/";
/// Longest name of a target.
pub const NAME_BYTES_MAX: usize = 63;
/// Portals of one host.
pub const PORTALS_MAX: usize = 8;
/// Sessions of one target that a host reports.
pub const REPORTED_SESSIONS_MAX: usize = 256;

/// Whether `volume` is under the [`RESERVED_PREFIX`].
pub fn is_reserved(volume: &str) -> bool {
    volume.starts_with(RESERVED_PREFIX)
}

/// Whether `name` can name a target. It becomes part of an IQN, in which case is not significant.
pub fn is_name(name: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(is_alphanumeric)
        && name.chars().all(|c| is_alphanumeric(c) || c == '-' || c == '.')
}

/// The supervised program of `target`.
pub fn program(target: &str) -> String {
    format!("{PROGRAM_PREFIX}{target}")
}

/// The volume with the reservations of `target`, and its record of initiators.
pub fn state_volume(target: &str) -> String {
    format!("{RESERVED_PREFIX}state/{target}")
}

/// The volume with the initiators that `target` admits, and their secrets.
pub fn access_volume(target: &str) -> String {
    format!("{RESERVED_PREFIX}access/{target}")
}

/// The name of the target that a program is, given the names of its volumes. `None` for any other program.
pub fn target_of<'a>(program: &'a str, volumes: &[impl AsRef<str>]) -> Option<&'a str> {
    let target = program.strip_prefix(PROGRAM_PREFIX)?;
    let [_, state] = volumes else { return None };
    (is_name(target) && state.as_ref() == state_volume(target)).then_some(target)
}

/// The name by which initiators know `target`. It differs between clusters, which may serve the same initiator.
pub fn iqn(cluster_id: &str, target: &str) -> String {
    let cluster: String = cluster_id.chars().filter(char::is_ascii_hexdigit).take(8).collect();
    format!("iqn.2027-01.dev.tidewater:{}:{target}", cluster.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_program_with_its_own_state_volume_is_a_target() {
        assert_eq!(target_of("iscsi/vm", &["disk", ".iscsi/state/vm"]), Some("vm"));
        assert_eq!(target_of("iscsi/vm", &["disk", "log"]), None);
        assert_eq!(target_of("iscsi/vm", &["disk", ".iscsi/state/other"]), None);
        assert_eq!(target_of("iscsi/VM", &["disk", ".iscsi/state/VM"]), None);
        assert_eq!(target_of("vm", &["disk", ".iscsi/state/vm"]), None);
    }
}
