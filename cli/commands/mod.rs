//! The commands. Each file holds one command's arguments, help and action.

mod access;
mod agent;
mod attach;
mod branch;
mod completions;
mod config;
mod context;
mod csi;
mod detach;
mod diff;
mod doctor;
mod du;
mod evict;
mod files;
mod flush;
mod fsck;
mod gc;
mod hook;
mod identity;
mod index;
mod job;
mod join;
mod log;
mod man;
mod mcp;
mod merge;
mod metrics;
mod migrate;
pub(crate) mod mount;
mod place;
mod preset;
mod quota;
mod rebac;
mod restart;
mod restore;
pub(crate) mod run;
mod runs;
mod scrub;
mod search;
mod serve;
mod service;
mod share;
mod skill;
mod snapshot;
mod status;
mod store;
mod trigger;
pub(crate) mod umount;
mod undo;
mod warmup;
mod watch;
mod worker;
pub(crate) mod zone;

use std::path::Path;

use clap::Subcommand;
use nexus_client::connect;
use nexus_client::find::{self, private};
use nexus_errors::{CodedResult, ErrorCode, error};

use crate::exit::CommandResult;
use crate::help::Groups;

/// The exit status of `doctor`, `fsck` and `scrub` when the volume could not be checked.
const NOT_CHECKED: u8 = 2;

/// The headings of `-h`, with the commands that a newcomer needs.
pub(crate) const FIRST_STEPS: Groups = &[
    ("Keep and share files", &["mount", "umount", "status", "snapshot", "share", "join"]),
    ("Run agents, and review their work", &["run", "runs", "diff", "undo", "merge"]),
    ("Find problems", &["doctor"]),
];

/// The headings of `--help`.
pub(crate) const GROUPS: Groups = &[
    ("Volumes", &["mount", "umount", "restart", "status", "metrics", "service", "config"]),
    ("Live activity", &["top", "trace", "ui"]),
    ("Servers and clients", &["serve", "csi", "mcp", "ls", "cat", "cp", "rm"]),
    ("Archives", &["export", "import"]),
    ("Snapshots and branches", &["snapshot", "branch", "diff", "merge"]),
    (
        "Agents and auditing",
        &["run", "preset", "runs", "timeline", "agent", "log", "undo", "rewind", "redo", "accept", "show", "allow"],
    ),
    ("Detached sandboxes", &["exec", "checkpoint", "stop"]),
    ("Hooks and jobs", &["hook", "job", "trigger", "worker"]),
    ("Context and skills", &["context", "index", "search", "skill"]),
    ("Identity", &["user", "group", "token", "oidc", "whoami"]),
    ("Access control", &["grant", "revoke", "grants", "why", "rebac"]),
    ("Object storage", &["store", "place", "migrate", "flush", "attach", "detach"]),
    ("Local cache", &["warmup", "evict", "du"]),
    ("Sharing", &["share", "join", "zone"]),
    ("Maintenance", &["quota", "doctor", "fsck", "scrub", "gc", "restore"]),
    ("Shell integration", &["completions", "man"]),
];

// A command's summary is the doc comment of its arguments.
#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    Mount(Box<mount::MountArgs>),
    #[command(visible_alias = "unmount")]
    Umount(umount::UmountArgs),
    Restart(restart::RestartArgs),
    Status(status::StatusArgs),
    Metrics(metrics::MetricsArgs),
    Service(service::ServiceArgs),
    Config(Box<config::ConfigArgs>),
    Top(watch::top::TopArgs),
    Trace(watch::trace::TraceArgs),
    Ui(watch::ui::UiArgs),
    Serve(Box<serve::ServeArgs>),
    Csi(Box<csi::CsiArgs>),
    Mcp(Box<mcp::McpArgs>),
    Ls(Box<files::LsArgs>),
    Cat(Box<files::CatArgs>),
    Cp(Box<files::CpArgs>),
    Rm(Box<files::RmArgs>),
    Export(Box<files::ExportArgs>),
    Import(Box<files::ImportArgs>),
    Snapshot(snapshot::SnapshotArgs),
    Branch(branch::BranchArgs),
    Diff(diff::DiffArgs),
    Merge(merge::MergeArgs),
    Run(Box<run::RunArgs>),
    Preset(preset::PresetArgs),
    Runs(runs::RunsArgs),
    Timeline(undo::timeline::TimelineArgs),
    Agent(agent::AgentArgs),
    Log(log::LogArgs),
    Undo(undo::UndoArgs),
    Rewind(undo::rewind::RewindArgs),
    Redo(undo::rewind::RedoArgs),
    Accept(undo::accept::AcceptArgs),
    Show(undo::show::ShowArgs),
    Allow(runs::AllowArgs),
    Exec(runs::ExecArgs),
    Checkpoint(runs::CheckpointArgs),
    Stop(runs::StopArgs),
    Hook(Box<hook::HookArgs>),
    Job(Box<job::JobArgs>),
    Trigger(Box<trigger::TriggerArgs>),
    Worker(Box<worker::WorkerArgs>),
    Context(Box<context::ContextArgs>),
    Index(Box<index::IndexArgs>),
    Search(Box<search::SearchArgs>),
    Skill(Box<skill::SkillArgs>),
    User(identity::user::UserArgs),
    Group(identity::group::GroupArgs),
    Token(identity::token::TokenArgs),
    Oidc(identity::oidc::OidcArgs),
    Whoami(identity::whoami::WhoamiArgs),
    Grant(access::grant::GrantArgs),
    Revoke(access::revoke::RevokeArgs),
    Grants(access::grants::GrantsArgs),
    Why(access::why::WhyArgs),
    Rebac(rebac::RebacArgs),
    Store(Box<store::StoreArgs>),
    Place(place::PlaceArgs),
    Migrate(migrate::MigrateArgs),
    Flush(flush::FlushArgs),
    Attach(Box<attach::AttachArgs>),
    Detach(detach::DetachArgs),
    Warmup(warmup::WarmupArgs),
    Evict(evict::EvictArgs),
    Du(du::DuArgs),
    Share(share::ShareArgs),
    Join(join::JoinArgs),
    Zone(zone::ZoneArgs),
    Quota(quota::QuotaArgs),
    Doctor(doctor::DoctorArgs),
    Fsck(fsck::FsckArgs),
    Scrub(scrub::ScrubArgs),
    Gc(gc::GcArgs),
    Restore(Box<restore::RestoreArgs>),
    Completions(completions::CompletionsArgs),
    Man(man::ManArgs),
}

impl Command {
    /// Runs the command.
    ///
    /// `grammar` makes the whole command line, which `completions` and `man` describe.
    pub(crate) fn run(&self, grammar: fn() -> clap::Command) -> CommandResult {
        if self.concerns_runs() {
            private::consider();
        }
        if !runs::inside::is_cut_off() {
            return self.dispatch(grammar);
        }
        if self.needs_outside() {
            return Err(runs::inside::refusal());
        }
        match self.dispatch(grammar) {
            Err(error) if error.code() == ErrorCode::NotMounted && !matches!(self, Command::Checkpoint(_)) => {
                Err(runs::inside::refusal())
            }
            result => result,
        }
    }

    /// Whether the command is of no use inside a run. The others may need no daemon, or be given a data directory.
    fn needs_outside(&self) -> bool {
        use Command::*;
        match self {
            Checkpoint(_) => false,
            Run(_) | Exec(_) | Stop(_) | Mount(_) | Umount(_) | Restart(_) | Warmup(_) | Evict(_) | Du(_) => true,
            Ls(_) | Cat(_) | Cp(_) | Rm(_) => true,
            _ => self.concerns_runs(),
        }
    }

    fn dispatch(&self, grammar: fn() -> clap::Command) -> CommandResult {
        match self {
            Command::Mount(args) => mount::run(args),
            Command::Umount(args) => umount::run(args),
            Command::Restart(args) => restart::run(args),
            Command::Status(args) => status::run(args),
            Command::Metrics(args) => metrics::run(args),
            Command::Top(args) => watch::top::run(args),
            Command::Trace(args) => watch::trace::run(args),
            Command::Ui(args) => watch::ui::run(args),
            Command::Service(args) => service::run(args),
            Command::Serve(args) => serve::run(args),
            Command::Csi(args) => csi::run(args),
            Command::Mcp(args) => mcp::run(args),
            Command::Config(args) => config::run(args),
            Command::Ls(args) => files::ls(args),
            Command::Cat(args) => files::cat(args),
            Command::Cp(args) => files::cp(args),
            Command::Rm(args) => files::rm(args),
            Command::Export(args) => files::export(args),
            Command::Import(args) => files::import(args),
            Command::Quota(args) => quota::run(args),
            Command::Snapshot(args) => snapshot::run(args),
            Command::Branch(args) => branch::run(args),
            Command::Diff(args) => diff::run(args),
            Command::Merge(args) => merge::run(args),
            Command::Run(args) => run::run(args),
            Command::Preset(args) => preset::run(args),
            Command::Runs(args) => runs::list(args),
            Command::Allow(args) => runs::allow(args),
            Command::Exec(args) => runs::exec(args),
            Command::Accept(args) => undo::accept::run(args),
            Command::Timeline(args) => undo::timeline::run(args),
            Command::Show(args) => undo::show::run(args),
            Command::Checkpoint(args) => runs::checkpoint(args),
            Command::Stop(args) => runs::stop(args),
            Command::Agent(args) => agent::run(args),
            Command::Log(args) => log::run(args),
            Command::Undo(args) => undo::run(args),
            Command::Rewind(args) => undo::rewind::rewind(args),
            Command::Redo(args) => undo::rewind::redo(args),
            Command::Hook(args) => hook::run(args),
            Command::Job(args) => job::run(args),
            Command::Trigger(args) => trigger::run(args),
            Command::Worker(args) => worker::run(args),
            Command::Context(args) => context::run(args),
            Command::Index(args) => index::run(args),
            Command::Search(args) => search::run(args),
            Command::Skill(args) => skill::run(args),
            Command::User(args) => identity::user::run(args),
            Command::Group(args) => identity::group::run(args),
            Command::Token(args) => identity::token::run(args),
            Command::Oidc(args) => identity::oidc::run(args),
            Command::Whoami(args) => identity::whoami::run(args),
            Command::Grant(args) => access::grant::run(args),
            Command::Revoke(args) => access::revoke::run(args),
            Command::Grants(args) => access::grants::run(args),
            Command::Why(args) => access::why::run(args),
            Command::Rebac(args) => rebac::run(args),
            Command::Store(args) => store::run(args),
            Command::Place(args) => place::run(args),
            Command::Migrate(args) => migrate::run(args),
            Command::Flush(args) => flush::run(args),
            Command::Attach(args) => attach::run(args),
            Command::Detach(args) => detach::run(args),
            Command::Warmup(args) => warmup::run(args),
            Command::Evict(args) => evict::run(args),
            Command::Du(args) => du::run(args),
            Command::Share(args) => share::run(args),
            Command::Join(args) => join::run(args),
            Command::Zone(args) => zone::run(args),
            Command::Doctor(args) => doctor::run(args),
            Command::Fsck(args) => fsck::run(args),
            Command::Scrub(args) => scrub::run(args),
            Command::Gc(args) => gc::run(args),
            Command::Restore(args) => restore::run(args),
            Command::Completions(args) => completions::run(args, grammar()),
            Command::Man(args) => man::run(args, grammar()),
        }
    }

    /// Whether, in a tracked directory, the command is about that.
    fn concerns_runs(&self) -> bool {
        use Command::*;
        matches!(
            self,
            Runs(_)
                | Allow(_)
                | Checkpoint(_)
                | Diff(_)
                | Undo(_)
                | Rewind(_)
                | Redo(_)
                | Accept(_)
                | Show(_)
                | Timeline(_)
                | Log(_)
                | Merge(_)
                | Branch(_)
                | Agent(_)
                | Hook(_)
                | Ui(_)
        )
    }

    /// The exit status if the command returns an error.
    pub(crate) fn error_status(&self) -> u8 {
        match self {
            Command::Doctor(_) | Command::Fsck(_) | Command::Scrub(_) => NOT_CHECKED,
            Command::Run(_) | Command::Exec(_) => nexus_run::start::FAILED,
            _ => 1,
        }
    }

    /// Refuses `--server` for a command that acts only on this machine.
    pub(crate) fn check_server_flag(&self) -> CodedResult<()> {
        match self {
            _ if connect::server_flags().server.is_empty() => Ok(()),
            Command::Serve(_) => Err(error!(InvalidInput, "--server names a server to use")
                .hint("give the address to serve on with --listen")),
            Command::Umount(_) | Command::Restart(_) | Command::Exec(_) | Command::Stop(_) | Command::Restore(_) => {
                Err(error!(InvalidInput, "this command acts only on this machine").hint("leave out --server"))
            }
            _ => Ok(()),
        }
    }

    /// For a command whose paths already determine the volume, checks that `--mount` names the same one.
    pub(crate) fn check_mount_flag(&self, mount: &Path) -> CodedResult<()> {
        let paths = match self {
            Command::Umount(args) => vec![&args.target],
            Command::Place(args) => vec![&args.path],
            Command::Migrate(args) => vec![&args.path],
            Command::Attach(args) => vec![&args.target],
            Command::Detach(args) => vec![&args.target],
            Command::Share(args) => vec![&args.path],
            Command::Join(args) => args.directory().into_iter().collect(),
            Command::Warmup(args) => args.paths.iter().collect(),
            Command::Evict(args) => args.paths.iter().collect(),
            Command::Du(args) => args.paths.iter().collect(),
            Command::Zone(args) => args.mount_point().into_iter().collect(),
            Command::Mount(_) | Command::Serve(_) | Command::Config(_) | Command::Restore(_) => {
                return Err(error!(InvalidInput, "--mount selects a volume that is already mounted")
                    .hint("use --data or --volume"));
            }
            _ => Vec::new(),
        };
        paths.into_iter().try_for_each(|path| find::check_within(mount, path))
    }
}
