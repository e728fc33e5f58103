//! Generates the pages in `docs/reference/` from the source, and fails if a committed page is out of date.

use std::collections::BTreeSet;
use std::path::Path;

use clap::{Arg, Command};
use nexus::Settings;
use nexus::state::ConditionKind;
use nexus_dashboard::metrics::catalog::{METRICS, Source};
use nexus_dashboard::metrics::zone_stores::ZONE_STORE_METRICS;
use nexus_errors::ErrorCode;
use nexus_errors::combinations::{Operation, REFUSALS, Refusal, Situation};

use crate::commands::mount::args::MOUNT_OPTIONS;
use crate::commands::{GROUPS, zone};

/// Set this variable to rewrite the pages instead of checking them.
const UPDATE: &str = "UPDATE_REFERENCE";

fn check_page(name: &str, body: &str) {
    let regenerate = format!("{UPDATE}=1 cargo test -p nexus-cli --lib reference");
    let page = format!("<!-- Generated from the source by cli/tests/reference.rs: {regenerate} -->\n\n{body}");
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference").join(name);
    if std::env::var_os(UPDATE).is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    let is_current = std::fs::read_to_string(&path).is_ok_and(|committed| committed == page);
    assert!(is_current, "docs/reference/{name} is out of date: run `{regenerate}`");
}

fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let row = |cells: [String; N]| format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "));
    row(header.map(str::to_owned)) + &"|---".repeat(N) + "|\n" + &rows.into_iter().map(row).collect::<String>()
}

/// `a, b` as a list of code spans.
fn code_list(names: &str) -> String {
    format!("`{}`", names.replace(", ", "`, `"))
}

fn cli() -> Command {
    let mut cli = crate::definition();
    cli.build();
    cli
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| command.get_name() != "help")
}

fn meaning(arg: &Arg) -> String {
    let help = arg.get_help().unwrap().to_string().replace("--help lists them all", "see [the list](mount-options.md)");
    let values: Vec<_> = arg.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect();
    match arg.get_default_values() {
        _ if !arg.get_action().takes_values() => help,
        [default] => format!("{help} [default: {}]", default.display()),
        _ if !values.is_empty() => format!("{help}: {}", values.join(", ")),
        _ => help,
    }
}

/// A table that links to the sections of these subcommands of `parent`.
fn index(parent: &Command, prefix: &str, groups: &[(&str, &[&str])]) -> String {
    let rows = groups.iter().flat_map(|(heading, names)| {
        names.iter().enumerate().map(move |(row, name)| {
            let link = format!("[`{prefix}{name}`](#{}{name})", prefix.replace(' ', "-"));
            let about = parent.find_subcommand(name).unwrap().get_about().unwrap().to_string();
            [if row == 0 { heading } else { "" }.to_owned(), link, about]
        })
    });
    table(["Group", "Command", "Purpose"], rows)
}

/// Help text as Markdown: indented lines become code blocks.
fn markdown(help: &str) -> String {
    let mut text = String::new();
    for paragraph in help.split("\n\n") {
        let (code, prose): (Vec<_>, Vec<_>) = paragraph.lines().partition(|line| line.starts_with("  "));
        text += &format!("\n{}\n", prose.join("\n"));
        if !code.is_empty() {
            text += &format!("\n```\n{}```\n", code.iter().map(|line| format!("{}\n", &line[2..])).collect::<String>());
        }
    }
    text
}

fn command_section(command: &Command, name: &str) -> String {
    let level = if name.contains(' ') { "###" } else { "##" };
    let usage = command.clone().render_usage().to_string().replace("Usage: ", "");
    let mut text = format!("\n{level} {name}\n\n{}.\n\n```\n{usage}\n```\n", command.get_about().unwrap());
    for alias in command.get_visible_aliases() {
        text += &format!("\nAlias: `{alias}`.\n");
    }
    let is_own = |arg: &&Arg| {
        !arg.is_hide_set() && !arg.is_global_set() && !["help", "version"].contains(&arg.get_id().as_str())
    };
    let row = |arg: &Arg| {
        let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
        // The usage line shows which positional arguments are optional.
        let name =
            if arg.is_positional() { arg.to_string().replace(['<', '>', '[', ']'], "") } else { arg.to_string() };
        [format!("`{short}{name}`"), meaning(arg)]
    };
    let args = command.get_positionals().chain(command.get_arguments().filter(|arg| !arg.is_positional()));
    let rows: Vec<_> = args.filter(is_own).map(row).collect();
    if !rows.is_empty() {
        text += &format!("\n{}", table(["Argument", "Meaning"], rows));
    }
    if name == "zone" {
        text += &format!("\n{}", index(command, "zone ", zone::GROUPS));
    }
    text += &markdown(&command.get_after_help().unwrap().to_string());
    text + &subcommands(command)
        .map(|sub| command_section(sub, &format!("{name} {}", sub.get_name())))
        .collect::<String>()
}

#[test]
fn the_commands_page_is_current() {
    let cli = cli();
    let sections: String = subcommands(&cli).map(|command| command_section(command, command.get_name())).collect();
    let page = format!(
        "# Commands

`nexus-fuse help COMMAND` prints the same text. Every command that acts on a mounted volume accepts `--mount VOLUME`: a
mount point, data directory or volume name. Path arguments must then be inside that volume.

Results go to standard output, and errors and progress to standard error. Progress bars appear only on a terminal. The
exit status is 0 for success, 1 for failure and 2 for a usage error, unless a command says otherwise.

{}{sections}",
        index(&cli, "", GROUPS)
    );
    check_page("commands.md", &page);
}

#[test]
fn the_mount_options_page_is_current() {
    let rows = MOUNT_OPTIONS.iter().map(|(names, meaning)| [code_list(names), (*meaning).to_owned()]);
    let page = format!(
        "# Mount options

Give these, comma-separated, to `nexus-fuse mount -o` or `mount -t fuse.nexus -o`, in `/etc/fstab`, or in the `options`
[setting](settings.md). Options that only concern mount(8) or systemd, such as `noauto`, `nofail`, `_netdev` and
`x-systemd.*`, are accepted and ignored.

{}",
        table(["Option", "Meaning"], rows)
    );
    check_page("mount-options.md", &page);
}

#[test]
fn the_errors_page_is_current() {
    let rows = ErrorCode::ALL.iter().map(|code| [format!("`{}`", code.as_str()), code.meaning().to_owned()]);
    let page = format!(
        r#"# Errors

A command that fails prints its error on standard error. With `--json`, it also prints one line on standard output,
unless it has already printed its JSON document there, such as the report of a merge with conflicts. That includes
usage errors. Every command accepts the flag. One that has no JSON result prints its usual output when it succeeds.

```
$ nexus-fuse snapshot create notes.txt --json 2>/dev/null
{{"error":{{"code":"invalid_input","hint":null,"message":"notes.txt is not a directory"}}}}
```

| Key | Meaning |
|---|---|
| `code` | Why it failed. Programs should test only this. The names are stable, and a later release may add more. |
| `message` | What failed, and on what. The wording may change. |
| `hint` | What to do next, or null. The text on standard error is `MESSAGE: HINT`. |

The exit status is the same with and without `--json`.

## Codes

{}"#,
        table(["Code", "Meaning"], rows)
    );
    check_page("errors.md", &page);
}

#[test]
fn the_combinations_page_is_current() {
    let operations = |list: &[Operation]| code_list(&Vec::from_iter(list.iter().map(|it| it.key())).join(", "));
    let refusals = REFUSALS.iter().map(|row| {
        let situations = Vec::from_iter(row.situations.iter().map(|situation| situation.text())).join("; ");
        [situations, operations(row.operations), row.why.to_owned(), row.hint.to_owned()]
    });
    let refused = |situation| Operation::ALL.iter().filter(|it| Refusal::of(**it, situation).is_some()).count();
    let free = Situation::ALL.iter().filter(|situation| refused(**situation) == 0);
    let page = format!(
        "# Which features combine

A test tries each of these operations in each situation below, on a real mount: {}. `client` stands for the file commands
and remote clients, and `merge` includes making the branch.

Of the {} pairs, {} are refused, with an error that says so. All others work. A job in a zone that is offline waits in the
queue until the zone is back.

{}
Nothing is refused in these situations:

{}",
        operations(Operation::ALL),
        Operation::ALL.len() * Situation::ALL.len(),
        Situation::ALL.iter().copied().map(refused).sum::<usize>(),
        table(["Situation", "Refused", "Reason", "What to do"], refusals),
        free.map(|situation| format!("- {}.\n", situation.text())).collect::<String>(),
    );
    check_page("combinations.md", &page);
}

#[test]
fn the_settings_page_is_current() {
    // The settings are the variables that the parser looks up. Each has a key and a flag of the same name.
    let variables = std::cell::RefCell::new(BTreeSet::new());
    Settings::from_environment(|name| {
        variables.borrow_mut().insert(name.to_owned());
        None
    })
    .unwrap();
    let (cli, mut variables) = (cli(), variables.into_inner());
    let row = |arg: &Arg| {
        let (key, variable) = (arg.get_id(), format!("NEXUS_{}", arg.get_id().as_str().to_uppercase()));
        variables
            .remove(&variable)
            .then(|| [format!("`{key}`"), format!("`{variable}`"), format!("`{arg}`"), meaning(arg)])
    };
    let rows: Vec<_> = cli.find_subcommand("mount").unwrap().get_arguments().filter_map(row).collect();
    assert!(variables.is_empty(), "these settings have no flag: {variables:?}");
    let page = format!(
        "# Settings

A setting can come from the environment, the configuration file or a flag of [`mount`](commands.md#mount). A flag
overrides the file, the file overrides the environment, and all override a [distro](../guide/modes.md#distros). Mount
options add up. [`nexus-fuse config`](commands.md#config) prints the result, and where each value came from.

The file is TOML: `/etc/nexus/config.toml` for root, otherwise `~/.config/nexus/config.toml`, or the one that `--config`
names.

{}
A volume keeps the drivers that it was created with. If its metastore, object store or default store is in memory, it is
empty at each mount.
",
        table(["Key", "Variable", "Flag", "Meaning"], rows)
    );
    check_page("settings.md", &page);
}

/// The meaning of a health condition.
fn condition_meaning(kind: ConditionKind) -> &'static str {
    match kind {
        ConditionKind::DaemonUnreachable => {
            "The volume is mounted, but its daemon is dead or hangs. Only `nexus_healthy` and `nexus_condition` are \
             reported, with an empty `volume`."
        }
        ConditionKind::DiskError => "The WAL, the metadata or the data directory returned an error.",
        ConditionKind::DiskFull => "The disk of the data directory is full.",
        ConditionKind::ContentMissing => "Content that files refer to is missing or damaged.",
        ConditionKind::StoreUnreachable => {
            "Requests to a store or an attached bucket fail. Ends when a transfer succeeds, or a minute after the \
             last failure."
        }
        ConditionKind::StoreUnclaimed => "A store is only read, because the volume was restored from a copy.",
        ConditionKind::BackupSetting => {
            "This machine's clock and the store's disagree, or the time to keep backups cannot be read."
        }
        ConditionKind::BackupContentLost => {
            "An object that only earlier backups need is missing, damaged or unreadable. A warning."
        }
        ConditionKind::BackupsDropped => "A full store has cost earlier backups in the last day. A warning.",
        ConditionKind::StoreHasArchived => "The provider has archived objects, so they cannot be read. A warning.",
        ConditionKind::StoreFenced => "Another copy of the volume or zone has claimed the store.",
        ConditionKind::StoreBehind => "Content has awaited upload for a minute (warning) or a day (error).",
        ConditionKind::BackupFailing => "Metadata backups fail, or the newest one cannot be restored.",
        ConditionKind::AttachmentNotMounted => "An attached bucket is not mounted.",
        ConditionKind::AttachmentUploadsPending => {
            "Files of an attached bucket could not be uploaded, and are only on the local disk."
        }
        ConditionKind::ZoneNotOpen => "A zone failed to open.",
        ConditionKind::ZoneNotMounted => "A zone failed to mount.",
        ConditionKind::ZoneRemoved => "Another member has removed this node from the zone.",
        ConditionKind::ZoneNoQuorum => "The zone accepts no changes.",
        ConditionKind::ZoneUnderReplicated => {
            "Content is on fewer disks than `zone replicas` requires. A warning while the zone has a single member."
        }
        ConditionKind::ZoneContentLost => "No member has a good copy of some content. `zone lost` lists the files.",
        ConditionKind::ZoneContentUnreachable => {
            "Some content is only on members that do not respond. A warning in an eventual zone."
        }
        ConditionKind::ZoneContentWithheld => {
            "A member does not serve files that a release before 0.3.0 shared incompletely. Run `zone repair` there."
        }
        ConditionKind::ZoneDiverged => "The members have different states. See `zone repair`.",
        ConditionKind::NotListening => "This node could not listen at its address, so other members can't reach it.",
        ConditionKind::MemberUnreachable => {
            "A member did not respond within two seconds. A warning in an eventual zone."
        }
        ConditionKind::MemberLagging => {
            "A member is 1,024 or more log entries behind or has not finished joining, or this node's reads wait for entries."
        }
        ConditionKind::MemberDiskFull => "A member is out of disk space.",
        ConditionKind::MemberStopped => "A member's replication has stopped after an error.",
        ConditionKind::ZoneOffline => "This node works offline in an eventual zone. A warning.",
        ConditionKind::ZoneOfflineUnavailable => "This node can't prepare for offline work. A warning.",
        ConditionKind::ZoneMergeBlocked => "This node's offline changes can't be merged at present.",
        ConditionKind::ZoneChangesStranded => {
            "This node has offline changes, but was removed or the zone was destroyed. Copy them out."
        }
        ConditionKind::Stalled => {
            "The volume has accepted no change for 2 seconds, or a large merge, restore or undo has not advanced for 10."
        }
        ConditionKind::DirectoryBusy => {
            "Calls in a directory wait while a large merge, restore or undo is applied (warning)."
        }
        ConditionKind::ZoneChangesRejected => {
            "A zone has rejected changes that this node had acknowledged. Lasts until you delete the kept files."
        }
        ConditionKind::ZoneLateTextKept => {
            "A save has displaced [late text](zones.md#late-text), which may have been meant. A warning, until the copy is \
             deleted or expires."
        }
        ConditionKind::ZoneSaveFailed => "A save has failed, and its file's earlier text is not kept yet.",
        ConditionKind::MemberMerging => {
            "Another member is back from offline work, but has not merged that yet. A warning."
        }
        ConditionKind::ZonePinIncomplete => "Pinned content is not fetched yet, and may be missing offline. A warning.",
        ConditionKind::MemberClockOff => "A member's clock differs from the others' by two seconds or more. A warning.",
        ConditionKind::ZoneQuorumForwarded => {
            "The quorum needs the member that forwards for those behind NAT. A warning."
        }
        ConditionKind::MemberOneWay => "A member responds, but cannot connect to this node.",
        ConditionKind::ZoneOutdated => "The data directory is a copy or an older state of a member that has run since.",
        ConditionKind::ZoneNotBackedUp => "The zone had backups, and no member makes any now. A warning.",
        ConditionKind::StoreRefusesDeletions => "A store refuses deletions, so garbage stays there. A warning.",
        ConditionKind::StoreKeepsVersions => {
            "A bucket has versioning, and no known rule removes old versions. A warning."
        }
        ConditionKind::ZoneBackupLost => "A kept backup of a zone was damaged, and is lost. A warning.",
        ConditionKind::ZoneBackupUnchecked => {
            "The zone's backup has copies that release 0.2.0 may have filled with zeros. A warning."
        }
        ConditionKind::ZoneConflicts => "The zone has unresolved conflicts. A warning.",
        ConditionKind::RecordStoreUnreachable => {
            "The record store of the services cannot be reached or read. A warning unless views or clients depend on it."
        }
        ConditionKind::RecordStoreSetting => "A setting of the record store puts records at risk. A warning.",
        ConditionKind::CacheStoreUnreachable => "The cache store of the services cannot be reached. A warning.",
        ConditionKind::AuditLogStuck => "The record store takes no events. A warning until the spool is full.",
        ConditionKind::JobsDead => "Jobs have used up their retries in the last day. A warning.",
        ConditionKind::TriggersWaiting => "Triggers cannot submit their jobs. A warning.",
        ConditionKind::RuleLapsed => "A hook or trigger does not do what it was added for. A warning.",
        ConditionKind::TokenExpiring => "A token that is in use is in its last tenth, or has expired. A warning.",
        ConditionKind::CertificateExpiring => {
            "The server's certificate is about to expire, or its renewal cannot be read. A warning."
        }
        ConditionKind::CertificateInvalid => "The server's certificate has expired, or is not valid yet.",
        ConditionKind::GroupsClaimMissing => {
            "A user has left mapped groups because a token lacked their claim. A warning."
        }
        ConditionKind::HookEventsDropped => "An observer has lost events in the last day. A warning.",
        ConditionKind::JobsWaiting => "Jobs have been ready for longer than a lease, and nothing runs them. A warning.",
        ConditionKind::IndexStalled => "An index is full, or cannot be updated. A warning.",
        ConditionKind::ServiceFailing => "A service did not load, or reports a trouble of its own.",
        ConditionKind::MountDead => "A further mount, view or branch was left behind by a daemon that died.",
        ConditionKind::AttachmentUnconditional => {
            "The service of an attached bucket ignores conditional writes. A warning."
        }
        other => panic!("{other:?} is not documented"),
    }
}

#[test]
fn the_metrics_page_is_current() {
    let metrics = METRICS.iter().map(|metric| {
        let subject = match metric.source {
            Source::Volume(_) | Source::Health(_) | Source::Service | Source::Activity(_) => None,
            Source::Operation(_) => Some("operation"),
            Source::OperationErrors => Some("operation, errno"),
            Source::LoadedServices => Some("service"),
            Source::Conditions => Some("kind, severity"),
            Source::Store(_) | Source::StoreHealth | Source::Attachment(_) => Some("store"),
            Source::Zone(_) => Some("zone, zone_id"),
            Source::Member(_) => Some("zone, zone_id, member, member_id"),
        };
        let labels = subject.map(code_list).unwrap_or_default();
        [format!("`{}`", metric.name), metric.kind().as_str().to_owned(), labels, metric.help.to_owned()]
    });
    let metrics = metrics.chain(ZONE_STORE_METRICS.iter().map(|metric| {
        [format!("`{}`", metric.name), "gauge".to_owned(), code_list("zone, zone_id"), metric.help.to_owned()]
    }));
    let conditions =
        ConditionKind::ALL.iter().map(|kind| [format!("`{}`", kind.as_str()), condition_meaning(*kind).to_owned()]);
    let page = format!(
        "# Metrics and health

```
nexus-fuse metrics                                          # all mounts
nexus-fuse metrics --out /var/lib/node_exporter/nexus.prom  # from a timer, for the textfile collector
```

The output is in the Prometheus text format, and `mount --http` [serves it](../guide/monitoring.md). `metrics --json` and
`status --json` have the same numbers. Counters start at 0 when the daemon starts.

## Metrics

Every metric has the labels `volume` (its id) and `mount`. The label `store` is a store's name, where `default` is the
store that the volume was created with. Content in the data directory is not reported as a store, because it costs no
requests. An attached bucket appears as a store named after its directory, with no cache and no waiting bytes.

{}
An operation appears once it has occurred, and its latency buckets end at 10, 30, 100 and 300 µs, and so on up to 30 s.
In JSON, a histogram's value has `sum`, `count` and `buckets`: pairs of a bound and a count that is not cumulative.

Reads served by Linux's page cache never reach the daemon, so they are neither hits nor misses. The metrics of
the audit log, views, denials and logins appear only while their services are loaded; `status --json` has them in
`service_metrics`.

## Health

The daemon keeps one list of *conditions*, and derives every report from it. A condition is an error or a warning.

| Report | With an error | Each condition |
|---|---|---|
| `status` | `UNHEALTHY`, exit status 1 | an `Error:` or `Warning:` line |
| `status --json` | `health.ok` is false | `health.conditions`, with `kind`, `severity`, `message`, and the store, zone or member; `health.problems` has the errors' messages |
| `metrics` | `nexus_healthy` is 0 | `nexus_condition`, with the labels of its store, zone or member |
| `zone ls`, `zone status` | `DEGRADED`, `NO QUORUM`, `OFFLINE`, `DISK FULL` or `REMOVED` | an `Error:` or `Warning:` line in `zone status`; `conditions` with `--json` |

{}
Each report probes the members of all zones, in parallel and without waking quiescent zones.
Stores are not polled, because requests cost money: an outage shows once a request fails.
",
        table(["Name", "Type", "Subject labels", "Meaning"], metrics),
        table(["Kind", "Meaning"], conditions)
    );
    check_page("metrics.md", &page);
}
