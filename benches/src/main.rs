//! The `tidewater-bench` binary; everything is in the library.

fn main() -> anyhow::Result<()> {
    tidewater_benches::main()
}
