//! Every command line, mount option, setting, profile key, metric and RPC of the last release still exists.

use std::collections::BTreeSet;
use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{FromArgMatches, Parser};
use nexus::Settings;

use crate::Cli;
use crate::commands::Command;
use crate::commands::mount::args::MOUNT_OPTIONS;
use crate::mount_helper::{MountCall, UmountCall};
use nexus_control::{BackupStatus, MountStatus};
use nexus_dashboard::metrics::catalog::METRICS;
use nexus_dashboard::metrics::zone_stores::ZONE_STORE_METRICS;
use nexus_mount::mounting::MountOptions;
use nexus_mount::remote::RemoteOptions;
use nexus_run::rules::Rules;

/// One of the last release's listings.
macro_rules! recorded {
    ($name:literal) => {
        include_str!(concat!("../../integration/compat/7b596db3/", $name))
    };
}

fn words(line: &str) -> impl Iterator<Item = OsString> {
    line.split(' ').map(OsString::from)
}

fn parse(line: &str) -> Result<Cli, clap::Error> {
    let matches = crate::definition().try_get_matches_from(words("nexus-fuse").chain(words(line)))?;
    Cli::from_arg_matches(&matches)
}

#[test]
fn every_command_and_flag_is_accepted() {
    let refused: Vec<_> = recorded!("commands.txt")
        .lines()
        .filter_map(|line| parse(line).err().map(|error| format!("{line}: {error}")))
        .collect();
    assert!(refused.is_empty(), "{}", refused.join("\n"));
    // The parser reads the variable that this flag names, so no line with it is valid in every environment.
    for line in ["run --env-from NOT_SET -- true", "exec --env-from NOT_SET name -- true"] {
        assert_eq!(parse(line).unwrap_err().kind(), ErrorKind::ValueValidation, "{line}");
    }
    for line in ["help", "help zone status", "-h", "mount --help"] {
        assert_eq!(parse(line).unwrap_err().kind(), ErrorKind::DisplayHelp, "{line}");
    }
    for line in ["-V", "--version", "mount --version"] {
        assert_eq!(parse(line).unwrap_err().kind(), ErrorKind::DisplayVersion, "{line}");
    }
}

#[test]
fn every_flag_of_the_mount_helpers_is_accepted() {
    let call = MountCall::parse(words("name /mnt/v -sfnvr -o noatime -t fuse.nexus -N /proc/1/ns/mnt")).unwrap();
    assert_eq!((call.sloppy, call.fake, call.verbose, &*call.options), (true, true, true, "noatime,ro"));
    let call = UmountCall::parse(words("/mnt/v -flnrv -t fuse.nexus -N /proc/1/ns/mnt")).unwrap();
    assert!(call.lazy && call.read_only);
}

#[test]
fn every_mount_option_is_accepted() {
    for option in recorded!("mount-options.txt").split_whitespace() {
        assert_eq!(MountOptions::parse(option).err(), None, "{option}");
    }
    for options in recorded!("remote-options.txt").split_whitespace() {
        assert_eq!(RemoteOptions::parse(options, false).err(), None, "{options}");
    }
}

#[test]
fn the_help_documents_every_mount_option_that_has_an_effect() {
    let documented = MOUNT_OPTIONS.iter().flat_map(|(names, _)| names.split(", "));
    let documented: Vec<_> = documented.filter_map(|option| option.split('=').next()).collect();
    let opposites = ["atime", "norelatime", "nostrictatime", "diratime", "exec", "suid", "dev", "async", "symfollow"];
    let defaults = MountOptions::parse("").unwrap();
    for option in recorded!("mount-options.txt").split_whitespace() {
        let name = option.split('=').next().unwrap();
        let has_effect = MountOptions::parse(option).unwrap() != defaults;
        assert!(!has_effect || documented.contains(&name) || opposites.contains(&name), "{name} is not documented");
    }
}

#[test]
fn every_key_of_profiles_and_presets_means_the_same_as_its_flag() {
    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        rules: Rules,
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    for line in recorded!("profile-keys.txt").lines() {
        let (flags, toml) = line.split_once(" | ").unwrap();
        let expected = Flags::try_parse_from(words("run").chain(words(flags))).unwrap().rules;
        assert_ne!(expected, Rules::default(), "{line}");
        std::fs::write(file.path(), toml).unwrap();
        assert_eq!(Rules::from_file(file.path()).unwrap(), expected, "{line}");
    }
}

#[test]
fn every_variable_and_configuration_key_means_the_same_as_its_flag() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for line in recorded!("settings.txt").lines() {
        let [variable, key, flag, value] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let Command::Mount(args) = parse(&format!("mount /mnt/v {flag} {value}")).unwrap().command else {
            panic!("{line}")
        };
        let expected = args.settings().unwrap();
        assert_ne!(expected, Settings::default(), "{flag}");
        let environment = Settings::from_environment(|name| (name == variable).then(|| value.into()));
        assert_eq!(environment.unwrap(), expected, "{variable}");
        std::fs::write(file.path(), format!("{key} = \"{value}\"\n")).unwrap();
        assert_eq!(Settings::from_file(file.path()).unwrap(), expected, "{key}");
    }
}

/// The other keys are checked on a real mount, in `integration/compat`.
#[test]
fn json_keys_that_appear_only_in_rare_states_are_kept() {
    let backup: BackupStatus = serde_json::from_str(r#"{"late_store":"archive"}"#).unwrap();
    assert_eq!(serde_json::to_value(backup).unwrap()["late_store"], "archive");
    let mount =
        r#"{"target":"/m","source":"v","options":"","read_only":false,"transport":"device","transport_note":"off"}"#;
    let mount: MountStatus = serde_json::from_str(mount).unwrap();
    assert_eq!(serde_json::to_value(mount).unwrap()["transport_note"], "off");
}

/// The statements of .proto files, each after its package and the blocks around it.
fn declarations(text: &str) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    let mut scope = Vec::new();
    for line in text.lines().map(|line| line.split("//").next().unwrap().trim()).filter(|line| !line.is_empty()) {
        match line {
            "}" => drop(scope.pop()),
            _ if line.starts_with("syntax ") => scope.clear(),
            _ if line.starts_with("package ") || line.ends_with('{') => scope.push(line),
            _ => drop(all.insert(format!("{} {line}", scope.join(" ")))),
        }
    }
    all
}

#[test]
fn every_rpc_and_field_keeps_its_name_type_and_number() {
    let current = declarations(concat!(
        include_str!("../../proto/fs.proto"),
        include_str!("../../proto/zone_api.proto"),
        include_str!("../../proto/zone_transport.proto")
    ));
    let mut missing = declarations(recorded!("protocols.txt"));
    assert!(missing.len() > 350, "{missing:#?}");
    // A message without fields may get some.
    missing.retain(|declaration| !current.contains(declaration) && !declaration.ends_with("{}"));
    assert!(missing.is_empty(), "{missing:#?}");
}

/// Their labels are checked on real mounts, where not every metric has a value.
#[test]
fn every_metric_keeps_its_name_and_type() {
    let mut current: Vec<_> =
        METRICS.iter().map(|metric| format!("{} {}", metric.name, metric.kind().as_str())).collect();
    current.extend(ZONE_STORE_METRICS.iter().map(|metric| format!("{} gauge", metric.name)));
    for metric in recorded!("metrics.txt").lines() {
        assert!(current.iter().any(|known| known == metric), "{metric}");
    }
}

#[test]
fn the_setting_without_a_value_means_the_same_as_its_flag() {
    let Command::Mount(args) = parse("mount /mnt/v --no-fencing").unwrap().command else { panic!("not a mount") };
    let environment = Settings::from_environment(|name| (name == "NEXUS_NO_FENCING").then(|| "true".into()));
    assert_eq!(environment.unwrap(), args.settings().unwrap());
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "no_fencing = true\n").unwrap();
    assert_eq!(Settings::from_file(file.path()).unwrap(), args.settings().unwrap());
}
