//! Socket activation of a gateway, as used by systemd and the libnbd tools.

use crate::{
    binary,
    scene::{Scene, three_servers},
    tool::{have, run},
};

const VOLUME_BYTES: u64 = 64 << 20;

#[test]
fn nbdinfo_starts_a_gateway_of_its_own() {
    if !have(&["nbdinfo"]) {
        return;
    }
    let scene = Scene::start(three_servers(VOLUME_BYTES), VOLUME_BYTES);
    let endpoints = scene.cluster.endpoints().join(",");
    let size = 2 * VOLUME_BYTES;
    let other = "other";
    let created =
        ["volume", "create", other, "--size", &size.to_string(), "--endpoint", &endpoints];
    binary::tidewater(&created).expect_code(0);
    let gateway = ["gateway", "run", "--export", other, "--endpoint", &endpoints];
    let words =
        [&["--size", "--", "[", env!("CARGO_BIN_EXE_tidewater")], &gateway[..], &["]"]].concat();
    assert_eq!(run("nbdinfo", &words).trim(), size.to_string());
}
