//! Links debug builds of the program at a fixed address.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // Relocating a debug build takes half the time of a short command, and the tests start thousands of those.
    let is = |variable: &str, value: &str| std::env::var(variable).is_ok_and(|found| found == value);
    if is("PROFILE", "debug") && is("CARGO_CFG_TARGET_ENV", "gnu") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
