//! Tests of the command line as a whole.

mod compat;
mod reference;

use clap::{CommandFactory, Parser};
use nexus::config::ByteSize;

use super::Cli;
use super::commands::{self, Command};

#[test]
fn the_grammar_is_consistent() {
    crate::definition().debug_assert();
}

#[test]
fn every_command_has_a_summary_and_examples() {
    let cli = Cli::command();
    for command in cli.get_subcommands().flat_map(|command| std::iter::once(command).chain(command.get_subcommands())) {
        let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        assert!(help.contains("Examples:\n  "), "{}", command.get_name());
        // A summary that starts with an article is the doc comment of a flattened struct.
        let about = command.get_about().unwrap().to_string();
        assert!(!["A ", "An ", "The "].iter().any(|article| about.starts_with(article)), "{about}");
    }
}

#[test]
fn every_command_is_under_exactly_one_heading() {
    let cli = Cli::command();
    for (parent, groups) in [(&cli, commands::GROUPS), (cli.find_subcommand("zone").unwrap(), commands::zone::GROUPS)] {
        let listed: Vec<_> = groups.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        assert_eq!(listed, parent.get_subcommands().map(clap::Command::get_name).collect::<Vec<_>>());
        let help = parent.clone().render_help().to_string();
        assert!(
            groups.iter().all(|(heading, names)| help.contains(&format!("\n{heading}:\n  {} ", names[0]))),
            "{help}"
        );
    }
}

#[test]
fn every_query_accepts_json() {
    for query in [
        "status",
        "metrics",
        "doctor",
        "top",
        "trace",
        "ui --read-only",
        "fsck",
        "scrub",
        "gc -n",
        "restart /mnt/nexus --timeout 5s",
        "du --cached p",
        "place p",
        "snapshot ls",
        "snapshot auto",
        "branch ls",
        "diff n",
        "merge n --dry-run",
        "service ls",
        "agent ls",
        "agent show a",
        "log",
        "log --summary",
        "log --verify",
        "log --settings",
        "undo --agent a --dry-run",
        "user ls",
        "group ls",
        "token ls",
        "oidc ls",
        "whoami",
        "grants p",
        "why u read p",
        "rebac test f",
        "rebac check u r o",
        "rebac list-objects u r t",
        "rebac list-users o r",
        "store ls",
        "store test memory://",
        "zone ls",
        "zone status",
        "zone audit",
        "zone digest",
        "zone watch",
    ] {
        let line = format!("nexus-fuse {query} --json");
        assert!(Cli::try_parse_from(line.split(' ')).is_ok(), "{line}");
    }
}

#[test]
fn mount_and_restore_neither_list_nor_accept_the_mount_flag() {
    for (name, argument) in [("mount", "/m"), ("restore", "s3://bucket/prefix")] {
        let help = Cli::try_parse_from(["nexus-fuse", name, "--help"]).unwrap_err().to_string();
        assert!(!help.contains("--mount"), "{help}");
        for words in [["--mount", "/v", name, argument], [name, argument, "--mount", "/v"]] {
            let cli = Cli::try_parse_from(["nexus-fuse"].into_iter().chain(words)).unwrap();
            assert!(
                cli.command
                    .check_mount_flag(&cli.mount.unwrap())
                    .unwrap_err()
                    .to_string()
                    .contains("--data or --volume")
            );
        }
    }
}

#[test]
fn data_and_volume_are_mutually_exclusive() {
    let parse = |words: &[&str]| Cli::try_parse_from(["nexus-fuse", "mount", "/m"].iter().chain(words));
    assert!(parse(&["--data", "/d", "--volume", "v"]).is_err());
    assert!(parse(&["--memory", "lots"]).is_err());
    let cli = parse(&["--volume", "v", "-o", "ro", "-o", "noatime", "--memory", "64M"]).unwrap();
    let Command::Mount(args) = cli.command else { panic!("mount was parsed as something else") };
    assert_eq!(args.options, ["ro", "noatime"]);
    assert_eq!(args.volume.memory, Some(ByteSize(64 << 20)));
}
