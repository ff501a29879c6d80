//! Runs the security guide's dm-crypt recipes in a guest, because the host's kernel may lack the device mapper.

use std::fs;

use tidewater_cli::harness::binary;

use super::FILES;
use crate::{
    markdown::{page, root},
    on_tls::reran_on_tls,
    operations::section,
    tool::{command, file, have, run},
};

pub(super) const GUIDE: &str = "Data at rest";

#[test]
#[ignore = "downloads QEMU and a kernel; `make test-vm` runs it"]
fn dm_crypt_hides_data_under_a_server_and_on_a_volume() {
    if reran_on_tls() || !have(&["apt-get", "env", "grep"]) {
        return;
    }
    let commands = section(GUIDE);
    let parts = commands.split_inclusive(|text| text.starts_with("mount "));
    let functions = ["encrypt_server", "encrypt_volume", "close_volume"].into_iter().zip(parts);
    let functions = functions.map(|(name, part)| format!("{name}() {{\n{}\n}}\n", part.join("\n")));
    let functions = functions.collect::<Vec<_>>().concat().replace("nvme1n1", "vda");

    let directory = tempfile::tempdir().expect("a directory");
    let [script, disk] = ["script", "disk"].map(|name| file(directory.path(), name));
    fs::write(&script, functions + &page(&format!("{FILES}/encryption.sh"))).expect("written");
    fs::File::create(&disk).and_then(|disk| disk.set_len(3 << 30)).expect("created");
    let boot = file(&root(), "scripts/nbd-guest.sh");
    let built = binary().expect("built");
    let drive = format!("if=virtio,format=raw,file={disk}");
    let built = built.to_str().expect("UTF-8");
    let console = run("env", &["GUEST_CRYPT=1", &boot, built, &script, "-drive", &drive]);
    assert!(console.contains("\nverified"), "{console}");
    // The first text is in the LUKS header.
    for (text, code) in [("aes-xts-plain64", 0), ("text-of-", 1)] {
        let status = command("grep", &["-qF", text, &disk]).status().expect("runs");
        assert_eq!(status.code(), Some(code), "{text}");
    }
}
