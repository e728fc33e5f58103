//! The suites that test Nexus through a real mount. Each module's header says what its suite checks.
//!
//! There are two ways to run them, both as root. `cargo nextest run --workspace` runs the [`matrix`] of suites and
//! configurations, as `scripts/test` does. The `nexus-suite` program runs one suite in any configuration, with any
//! seed or duration.
#![allow(unreachable_pub, reason = "the suites have no API")]

mod agents;
mod attach;
mod automation;
mod clouds;
mod crash;
mod everyday;
mod fsx;
mod guest;
mod history;
mod kubernetes;
mod lifecycle;
mod limits;
pub mod matrix;
mod model;
mod mounts;
mod network;
mod pjdfstest;
mod production;
mod programs;
mod python;
mod remote;
mod run;
mod services;
mod snapshots;
mod soak;
mod store;
mod storm;
mod zones;

use std::fmt;

use clap::ValueEnum;
use nexus_harness::case::{self, Case, Tally};
use nexus_harness::lab::Lab;

pub use history::Amount;
pub use storm::client as storm_client;

/// The commit from which a rolling upgrade must work. `scripts/lib/common.sh` names it too, and builds it.
const LAST_RELEASE: &str = "7b596db3";

/// A suite of tests.
#[derive(Clone, Copy, ValueEnum, PartialEq, Eq, Debug)]
pub enum Suite {
    /// POSIX conformance of names, modes, owners and timestamps, with pjdfstest.
    Pjdfstest,
    /// File content under random reads, writes, mmaps and truncations, with fsx.
    Fsx,
    /// Random system calls, compared with the host file system.
    Model,
    /// SIGKILL and power loss under load.
    Crash,
    /// Unmounts, aborts, and killed or suspended processes under load.
    Storm,
    /// Real programs such as git, SQLite and PostgreSQL.
    Programs,
    /// Content in an S3 server that is slow, down, killed or corrupt.
    Store,
    /// Content in emulators of Google Cloud Storage and Azure, and in MinIO.
    Clouds,
    /// Existing buckets attached as directories.
    Attach,
    /// Several mounts of one volume, and zones and buckets in an ordinary user's mount.
    Mounts,
    /// Snapshots and branches, with diff, merge and restore.
    Snapshots,
    /// Commands confined by `nexus-fuse run`, as root and as an ordinary user.
    Run,
    /// Everyday tasks under a preset, compared with the same tasks without the sandbox.
    Everyday,
    /// Claude Code, Codex and Gemini CLI under their presets, against a scripted model.
    Agents,
    /// Users, grants, views, agents, the audit log and undo, on each record and cache store.
    Services,
    /// Hooks, jobs, triggers, workers, context manifests, search and skills, on each record and cache store.
    Automation,
    /// Servers and their clients: remote mounts, commands, MCP and distros.
    Remote,
    /// The dashboard, quotas, and restarts of the daemon.
    Production,
    /// The Python package, installed from its wheel.
    Python,
    /// The CSI driver and the Helm chart.
    Kubernetes,
    /// Directories replicated among several daemons.
    Zones,
    /// Commands, clients, servers and zone members of the releases, together with this build.
    Upgrade,
    /// The package in an emulated Debian machine, with systemd and older kernels.
    Guest,
    /// Linearizability of a zone under partitions, suspensions and kills.
    History,
    /// The life of a zone, from `share` to `restore`, under faults and compared with a plain directory.
    Lifecycle,
    /// An S3 server behind a faulty network.
    Network,
    /// Many files, large files and full disks.
    Limits,
    /// Minutes of stress-ng and dbench, and five million files.
    Soak,
}

impl Suite {
    /// The suite's cases. A suite of many tiny tests that share a mount has only one or two.
    pub fn cases(self, lab: &Lab) -> Vec<Case> {
        match self {
            Suite::Pjdfstest => pjdfstest::cases(lab),
            Suite::Fsx => fsx::cases(lab),
            Suite::Model => vec![Case::new("random system calls", |lab| model::run(lab, &[]).check())],
            Suite::Crash => crash::cases(lab),
            Suite::Storm => storm::cases(),
            Suite::Programs => programs::cases(),
            Suite::Store => store::cases(),
            Suite::Clouds => clouds::cases(),
            Suite::Attach => attach::cases(),
            Suite::Mounts => mounts::cases(),
            Suite::Snapshots => snapshots::cases(),
            Suite::Run => run::cases(),
            Suite::Everyday => everyday::cases(),
            Suite::Agents => agents::cases(),
            Suite::Automation => automation::cases(lab),
            Suite::Services => services::cases(lab),
            Suite::Remote => remote::cases(lab),
            Suite::Production => production::cases(),
            Suite::Python => python::cases(),
            Suite::Kubernetes => kubernetes::cases(),
            Suite::Zones => zones::cases(),
            Suite::Upgrade => {
                zones::released::cases().into_iter().chain([remote::workspaces::with_release()]).collect()
            }
            Suite::Guest => guest::cases(),
            Suite::History => history::cases(lab),
            Suite::Lifecycle => lifecycle::cases(lab),
            Suite::Network => network::cases(),
            Suite::Limits => limits::cases(),
            Suite::Soak => soak::cases(),
        }
    }

    /// Runs the suite in this process and prints each result. `filter` selects cases by name, or lists the seeds or
    /// rounds of a randomised suite. `amount` applies to [`Suite::History`] and [`Suite::Lifecycle`].
    pub fn run(self, lab: &Lab, filter: &[String], amount: Amount) -> Tally {
        match self {
            Suite::Pjdfstest => pjdfstest::run(lab, filter),
            Suite::Model => model::run(lab, filter),
            Suite::Storm => storm::run(lab, filter),
            Suite::History => history::run(lab, amount, filter),
            Suite::Lifecycle => lifecycle::run(lab, amount, filter),
            _ => case::run(lab, &self.cases(lab), filter),
        }
    }
}

impl fmt::Display for Suite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}
