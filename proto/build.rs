//! Generates the gRPC code. Without the feature `server`, the crate uses the copy in `generated/` instead, which spares
//! programs the generator's 40 crates.

#[cfg(feature = "server")]
#[path = "build/generate.rs"]
mod generate;

fn main() {
    println!("cargo:rerun-if-changed=proto");
    #[cfg(feature = "server")]
    generate::run().expect("the files in proto/ compile");
}
