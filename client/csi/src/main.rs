//! The CSI driver.

fn main() {}
