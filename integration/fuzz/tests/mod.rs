//! Runs every target without libFuzzer, so that none breaks unnoticed.

mod regressions;

use crate::targets;

/// The approximate number of mutated inputs per target.
const MUTATIONS: usize = 200;

fn check(seeds: &[Vec<u8>], run: fn(&[u8]) -> bool) {
    let mut results = Vec::new();
    for (number, seed) in seeds.iter().enumerate() {
        assert!(run(seed), "seed {number} is refused");
        for at in (number % 8..seed.len()).step_by(1 + seed.len() * seeds.len() / MUTATIONS) {
            let mut input = seed.clone();
            input[at] ^= 1;
            results.push(run(&input));
        }
    }
    assert!(results.contains(&true), "no mutation gets past the checksums");
    assert!(results.contains(&false), "no mutation is refused");
}

macro_rules! test_targets {
    ($($name:ident),*) => {
        const TARGETS: &[&str] = &[$(stringify!($name)),*];

        mod seeds_and_some_mutations_are_accepted {
            $(#[test]
            fn $name() {
                super::check(&crate::targets::$name::seeds(), crate::targets::$name::run);
            })*
        }
    };
}

test_targets!(
    backup,
    checksum_file,
    command,
    fuse_request,
    git_config,
    git_index,
    git_object,
    git_pack,
    git_refs,
    invitation,
    mount_options,
    raft_entry,
    raft_log,
    remote_request,
    tar,
    wal
);

#[test]
fn every_target_has_a_test_and_a_program() {
    assert_eq!(include_str!("../targets/mod.rs").matches("pub mod ").count(), TARGETS.len());
    for name in TARGETS {
        assert!(include_str!("../Cargo.toml").contains(&format!("name = \"{name}\"\npath = \"bin/{name}.rs\"")));
        let program = std::fs::read_to_string(format!("{}/bin/{name}.rs", env!("CARGO_MANIFEST_DIR"))).unwrap();
        assert!(program.contains(&format!("main!({name})")), "{name}");
    }
}

#[test]
fn host_names_never_reach_the_resolver() {
    for list in ["listen=a,", "ro,http=a:1,", "listen=1listen=2,", "'listen'=a,", "listen=1..2,", "listen=1,listen=a"] {
        assert!(targets::mount_options::may_resolve_a_host(list), "{list}");
    }
}
