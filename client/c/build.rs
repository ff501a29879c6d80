//! Gives the shared object its soname.

fn main() {
    // Raise the number whenever a change breaks programs that were built with the previous header.
    println!("cargo::rustc-link-arg-cdylib=-Wl,-soname,libtidewater.so.0");
    // The library's threads outlive its handles, so `dlclose` must not unmap their code.
    println!("cargo::rustc-link-arg-cdylib=-Wl,-z,nodelete");
    println!("cargo::rerun-if-changed=build.rs");
}
