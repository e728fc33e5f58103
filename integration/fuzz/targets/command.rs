//! Commands, as the WAL and Raft entries carry them.

use std::fs;

use nexus_kernel::Command;

use crate::round_trip;

/// The kernel's tests compare these files with the encoder's output.
const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../src/kernel/command/tests/fixtures");

pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for file in fs::read_dir(FIXTURES).unwrap().map(Result::unwrap) {
        if file.file_name().to_string_lossy().starts_with("commands-") {
            seeds.extend(fs::read_to_string(file.path()).unwrap().lines().map(from_hex));
        }
    }
    seeds.sort();
    seeds
}

fn from_hex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

pub fn run(input: &[u8]) -> bool {
    round_trip(input, Command::decode, Command::encode).is_some()
}
