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
    let zone = cli.find_subcommand("zone").unwrap();
    for (parent, line, groups) in [(&cli, "--help", commands::GROUPS), (zone, "zone -h", commands::zone::GROUPS)] {
        let listed: Vec<_> = groups.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        assert_eq!(listed, parent.get_subcommands().map(clap::Command::get_name).collect::<Vec<_>>());
        let help = help(line, 100);
        assert!(
            groups.iter().all(|(heading, names)| help.contains(&format!("\n{heading}:\n  {} ", names[0]))),
            "{help}"
        );
    }
}

/// What a command line prints on a terminal of this width.
fn help(line: &str, width: usize) -> String {
    let args: Vec<_> = format!("nexus-fuse {line}").split_whitespace().map(Into::into).collect();
    crate::definition_for_help(&args, width).try_get_matches_from(&args).unwrap_err().to_string()
}

#[test]
fn the_short_help_has_a_dozen_commands_and_the_long_one_all() {
    let cli = Cli::command();
    let all = cli.get_subcommands().count();
    for (line, expected) in [("", 12), ("-h", 12), ("--help", all), ("help", all)] {
        let help = help(line, 80);
        assert!(help.lines().all(|line| line.len() <= 80), "{help}");
        let listed = cli.get_subcommands().filter(|command| help.contains(&format!("\n  {}  ", command.get_name())));
        assert_eq!(listed.count(), expected, "{help}");
    }
}

#[test]
fn the_flags_of_run_are_in_groups_of_at_most_eight() {
    let mut counts = std::collections::BTreeMap::new();
    for flag in Cli::command().find_subcommand("run").unwrap().get_arguments() {
        *counts.entry(flag.get_help_heading().map(str::to_owned)).or_insert(0) += 1;
    }
    assert!(counts.values().all(|count| *count <= 8), "{counts:?}");
}

#[test]
fn prose_in_the_help_fills_its_lines_and_no_example_is_broken() {
    let is_prose = |line: &str| line.starts_with(|c: char| c != ' ');
    for width in [72, 100] {
        let mut cli = crate::definition_for_help(&[], width);
        cli.build();
        let mut commands = vec![cli];
        let mut ragged = Vec::new();
        while let Some(mut command) = commands.pop() {
            commands.extend(command.get_subcommands().filter(|inner| inner.get_name() != "help").cloned());
            let help = command.render_long_help().to_string();
            for (line, next) in help.lines().zip(help.lines().skip(1)) {
                if is_prose(line) && is_prose(next) && line.len() + next.split(' ').next().unwrap().len() < width {
                    ragged.push(line.to_owned());
                }
            }
            let source = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            ragged.extend(source.lines().filter(|line| !is_prose(line) && line.len() > 100).map(str::to_owned));
        }
        assert!(ragged.is_empty(), "{ragged:#?}");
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
        "zone store",
        "zone restore s3://bucket/prefix --list",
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
