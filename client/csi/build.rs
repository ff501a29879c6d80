//! Generates the gRPC types from every file in `proto/`, without protoc.

/// `src/secrets.rs` implements `Debug` for these messages.
const WITH_SECRETS: [&str; 3] =
    ["CreateVolumeRequest", "NodeStageVolumeRequest", "NodePublishVolumeRequest"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut sources = Vec::new();
    for entry in std::fs::read_dir("proto")? {
        sources.push(entry?.path());
    }
    sources.retain(|path| path.extension().is_some_and(|extension| extension == "proto"));
    sources.sort();
    let files = protox::compile(sources, ["proto"])?;
    let builder = tonic_prost_build::configure().btree_map(".");
    builder.skip_debug(WITH_SECRETS.map(|name| format!(".csi.v1.{name}"))).compile_fds(files)?;
    println!("cargo:rerun-if-changed=proto");
    Ok(())
}
