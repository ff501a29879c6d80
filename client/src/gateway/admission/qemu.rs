//! Reads from a QEMU process's command line what its connection does not carry: the machine's name, and whether a disk reconnects.

use std::{collections::BTreeMap, time::Duration};

use serde_json::Value;
use tokio::{task::spawn_blocking, time::timeout};

/// Reading a command line takes the process's memory lock, which a hung page fault can hold.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const IMAGE_TOOLS: [&str; 4] = ["qemu-img", "nbdinfo", "nbdcopy", "nbddump"];
/// The table has eight regions, and the holes in a PC's address space split the blocks at up to four points.
const MEMORY_BLOCKS_MAX: usize = 4;

/// The arguments of a process, starting with its executable.
#[derive(Debug, Default)]
pub(crate) struct CommandLine(Vec<String>);

impl CommandLine {
    /// Empty if the process is not visible.
    pub(super) async fn of(pid: i32) -> Self {
        let read = spawn_blocking(move || std::fs::read(format!("/proc/{pid}/cmdline")));
        let Ok(Ok(Ok(bytes))) = timeout(READ_TIMEOUT, read).await else { return Self::default() };
        Self(String::from_utf8_lossy(&bytes).split('\0').map(str::to_owned).collect())
    }

    fn executable(&self) -> &str {
        self.0.first().and_then(|path| path.rsplit('/').next()).unwrap_or_default()
    }

    fn is_virtual_machine(&self) -> bool {
        let executable = self.executable();
        executable.starts_with("qemu-system-")
            || matches!(executable, "qemu-kvm" | "kvm")
            || self.guest_name().is_some()
    }

    /// The name of the virtual machine. Other programs, such as fio, also have a `--name`.
    pub(super) fn guest_name(&self) -> Option<String> {
        if !self.executable().starts_with("qemu") && self.executable() != "kvm" {
            return None;
        }
        let flags = self.0.windows(2).filter(|pair| matches!(&*pair[0], "-name" | "--name"));
        let name = flags.rev().find_map(|pair| options(&pair[1], "guest").remove("guest"));
        name.filter(|name| !name.is_empty())
    }

    /// Whether this process is known not to be the destination of a migration: it is an image tool, a virtual machine that
    /// starts afresh, or any other program while the source is a virtual machine.
    pub(super) fn cannot_receive_migration(&self, is_from_virtual_machine: bool) -> bool {
        if self.is_virtual_machine() {
            return !self.0.iter().any(|flag| matches!(&**flag, "-incoming" | "--incoming"));
        }
        let executable = self.executable();
        IMAGE_TOOLS.contains(&executable) || is_from_virtual_machine && !executable.is_empty()
    }

    /// Whether this process is known to use `export` as a guest's disk.
    pub(super) fn is_guest_of(&self, export: &str) -> bool {
        self.is_virtual_machine() || self.reconnects_to(export)
    }

    /// Whether this is a virtual machine whose memory will always fit into the memory table of vhost-user.
    pub(crate) fn has_few_memory_blocks(&self) -> bool {
        let count = |text: &str| self.0.iter().filter(|word| word.contains(text)).count();
        self.is_virtual_machine()
            && (1..=MEMORY_BLOCKS_MAX).contains(&count("memory-backend-"))
            && count("maxmem=") == 0
    }

    /// Whether `export` is named, and always with a `reconnect-delay`. Without a delay, QEMU fails the requests that
    /// meet a closed connection.
    pub(crate) fn reconnects_to(&self, export: &str) -> bool {
        let mut delays = Vec::new();
        for argument in &self.0 {
            let options = options(argument, "");
            for (key, value) in &options {
                let node = match key.rsplit('.').next() {
                    Some("export") if value == export => key.trim_end_matches("export").to_owned(),
                    Some("file") if export_in(value) == Some(export) => format!("{key}."),
                    _ => continue,
                };
                let delay = options.get(&format!("{node}reconnect-delay"));
                delays.push(delay.and_then(|delay| delay.parse().ok()).unwrap_or(0_u32));
            }
        }
        !delays.is_empty() && !delays.contains(&0)
    }
}

/// The export of an NBD URI, or of QEMU's older `nbd:` syntax.
fn export_in(file: &str) -> Option<&str> {
    match file.strip_prefix("nbd")?.split_once("://") {
        Some((_, rest)) => rest.split('?').next()?.split_once('/'),
        None => file.split_once(":exportname="),
    }
    .map(|(_, export)| export)
}

/// Parses JSON or `KEY=VALUE,...` into values by dotted key. A first value without a key gets the key `implied`.
fn options(argument: &str, implied: &str) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    if let Ok(json @ Value::Object(_)) = serde_json::from_str(argument.trim_start_matches("json:"))
    {
        flatten(String::new(), json, &mut found);
        return found;
    }
    // A doubled comma is a literal one, and no argument contains a NUL.
    for (index, part) in argument.replace(",,", "\0").split(',').enumerate() {
        let pair = part.split_once('=').or((index == 0).then_some((implied, part)));
        found.extend(pair.map(|(key, value)| (key.to_owned(), value.replace('\0', ","))));
    }
    found
}

fn flatten(path: String, value: Value, into: &mut BTreeMap<String, String>) {
    match value {
        Value::Object(fields) => {
            for (key, value) in fields {
                flatten(format!("{path}.{key}"), value, into);
            }
        }
        Value::String(text) => drop(into.insert(path, text)),
        other => drop(into.insert(path, other.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn line(text: &str) -> CommandLine {
        CommandLine(text.split(' ').map(str::to_owned).collect())
    }

    #[test]
    fn only_qemu_names_a_guest() {
        for (text, name) in [
            ("/usr/bin/qemu-system-x86_64 -name guest=web,debug-threads=on -S", Some("web")),
            ("/usr/bin/kvm -id 100 -name web,debug-threads=on", Some("web")),
            ("qemu-kvm -name old --name new -name process=p", Some("new")),
            ("qemu-kvm -name guest=", None),
            ("qemu-kvm -name", None),
            ("fio --name job", None),
        ] {
            assert_eq!(line(text).guest_name().as_deref(), name, "{text}");
        }
    }

    #[test]
    fn image_tools_and_booting_guests_receive_no_migration() {
        for text in ["kvm -name web", "/bin/qemu-system-x86_64", "qemu-img info", "/bin/nbdinfo"] {
            assert!(line(text).cannot_receive_migration(false), "{text}");
        }
        for text in ["kvm -name web -incoming defer", "qemu-storage-daemon", "fio --name a", ""] {
            assert!(!line(text).cannot_receive_migration(false), "{text}");
        }
    }

    #[test]
    fn a_guest_migrates_only_to_a_guest_or_to_an_unknown_process() {
        for text in ["qemu-io", "python3 -m nbd", "fio --name a", "kvm -name web"] {
            assert!(line(text).cannot_receive_migration(true), "{text}");
        }
        for text in ["kvm -name web -incoming defer", ""] {
            assert!(!line(text).cannot_receive_migration(true), "{text}");
        }
    }

    #[test]
    fn a_table_suffices_for_four_blocks_of_memory_without_slots() {
        let block = r#" -object {"qom-type":"memory-backend-memfd"}"#;
        for (command, blocks, expected) in [
            ("kvm -name a -machine memory-backend=m", 1, true),
            ("qemu-system-x86_64", 4, true),
            ("qemu-system-x86_64", 5, false),
            ("kvm -m 1G,slots=9,maxmem=9G", 1, false),
            ("fio", 1, false),
        ] {
            let text = format!("{command}{}", block.repeat(blocks));
            assert_eq!(line(&text).has_few_memory_blocks(), expected, "{text}");
        }
    }

    #[test]
    fn a_disk_reconnects_only_with_a_delay_of_its_own() {
        for (text, reconnects) in [
            ("driver=nbd,export=a/v,reconnect-delay=600", true),
            ("driver=raw,file.export=a/v,file.reconnect-delay=1", true),
            (r#"{"driver":"raw","file":{"export":"a/v","reconnect-delay":9}}"#, true),
            ("file=nbd+unix:///a/v?socket=/run/s,file.reconnect-delay=9", true),
            ("file=nbd:unix:/run/s:exportname=a/v,file.reconnect-delay=9", true),
            ("export=a/v,reconnect-delay=0", false),
            ("export=a/v export=w,reconnect-delay=9", false),
            ("export=a/v export=a/v,reconnect-delay=9", false),
            ("backing.export=a/v,file.export=w,file.reconnect-delay=9", false),
            ("", false),
        ] {
            assert_eq!(line(text).reconnects_to("a/v"), reconnects, "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_escaped_name_is_read_back(name in "[a,=.é{\":]{1,12}") {
            let escaped = name.replace(',', ",,");
            let line = line(&format!("kvm -name guest={escaped},x=y export={escaped},reconnect-delay=1"));
            prop_assert!(line.reconnects_to(&name));
            prop_assert_eq!(line.guest_name(), Some(name));
        }
    }
}
