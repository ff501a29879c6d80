//! The `tidewater-csi` binary.

fn main() -> std::process::ExitCode {
    tidewater_csi::main()
}
