//! The `tidewater-bench` binary; everything is in the library.

#[allow(unsafe_code, reason = "sets a variable before any thread starts")]
fn main() -> anyhow::Result<()> {
    tidewater_benches::main()
}
