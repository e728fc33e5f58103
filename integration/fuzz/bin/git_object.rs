//! Runs the target of this name under libFuzzer.
#![no_main]

nexus_fuzz::main!(git_object);
