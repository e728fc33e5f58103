//! `nexus-fuse skill`: the subcommands that add, review, approve and remove the skills of agents.

mod folder;
mod show;
mod validate;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use nexus_client::find::Volume;
use nexus_client::values::{agent_name, typed_path};
use nexus_control::calls;
use nexus_errors::{CodedResult, error};
use nexus_services::api::skills::{SkillContent, SkillInfo, Tier};
use nexus_services::api::{Bundle, RawPath};

use self::folder::Folder;
use self::show::{DIGITS, short};
use crate::exit::CommandResult;
use crate::output::{Format, warn};
use crate::services::MountFlag;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse skill add ./claims
  nexus-fuse skill show claims
  nexus-fuse skill approve claims@41ab09c7d2e5
  nexus-fuse skill ls --agent clerk

A skill is a folder with a SKILL.md in the Agent Skills format. Agents find their approved skills, read-only, in
.agents/skills at the top of their view.";

const ADD: &str = "\
Examples:
  nexus-fuse skill add ./claims
  nexus-fuse skill add ./style --zone /mnt/nexus/team --approve

It stores a copy of the folder, by default as a personal skill. Agents see it once it is approved. After an edit, add
and approve it again.";

const SHOW: &str = "\
Examples:
  nexus-fuse skill show claims
  nexus-fuse skill show claims@41ab09c7d2e5 --file scripts/check.sh

Without a digest, it shows the version that was added last.";

const APPROVE: &str = "\
Examples:
  nexus-fuse skill approve claims@41ab09c7d2e5

With the digest that `skill show` printed, it fails if another version was added since.";

/// Add, review, approve and remove the skills of agents
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct SkillArgs {
    #[command(subcommand)]
    command: SkillCommand,
    #[command(flatten)]
    mount: MountFlag,
}

#[derive(Subcommand, Debug, Clone)]
enum SkillCommand {
    /// Store a skill's folder as a version that awaits approval
    #[command(after_help = ADD)]
    Add {
        /// The folder, on this machine
        #[arg(value_parser = typed_path())]
        dir: PathBuf,
        /// Approve it too
        #[arg(long)]
        approve: bool,
        #[command(flatten)]
        tier: TierArgs,
        #[command(flatten)]
        format: Format,
    },
    /// List skills, and say which need an approval
    #[command(after_help = "Examples:\n  nexus-fuse skill ls\n  nexus-fuse skill ls --agent clerk")]
    Ls {
        /// Only the skills that this agent gets
        #[arg(long, value_name = "NAME", value_parser = agent_name)]
        agent: Option<String>,
        #[command(flatten)]
        format: Format,
    },
    /// Show a stored version of a skill, with its files
    #[command(after_help = SHOW)]
    Show {
        #[command(flatten)]
        skill: Named,
        /// Print this file instead of SKILL.md
        #[arg(long, value_name = "PATH")]
        file: Option<PathBuf>,
        /// Show the skill of that name that this agent gets
        #[arg(long, value_name = "NAME", value_parser = agent_name)]
        agent: Option<String>,
    },
    /// Check folders against the Agent Skills format. It needs no volume
    #[command(after_help = "Examples:\n  nexus-fuse skill validate skills/*")]
    Validate {
        /// The folders, or their SKILL.md files
        #[arg(value_name = "DIR", required = true, value_parser = typed_path())]
        dirs: Vec<PathBuf>,
        #[command(flatten)]
        format: Format,
    },
    /// Give agents the version of a skill that was added last
    #[command(after_help = APPROVE)]
    Approve(Named),
    /// Remove a skill with all its versions. Its folder stays
    #[command(after_help = "Examples:\n  nexus-fuse skill rm claims --system")]
    Rm {
        /// The skill
        name: String,
        #[command(flatten)]
        tier: TierArgs,
        #[command(flatten)]
        format: Format,
    },
}

#[derive(Args, Debug, Clone)]
struct Named {
    /// The skill, and optionally the first 12 or more digits of a version's digest
    #[arg(value_name = "NAME[@DIGEST]", value_parser = versioned_name)]
    skill: (String, Option<String>),
    #[command(flatten)]
    tier: TierArgs,
    #[command(flatten)]
    format: Format,
}

#[derive(Args, Debug, Clone)]
#[group(multiple = false)]
struct TierArgs {
    /// Your own skill, for your agents
    #[arg(long)]
    personal: bool,
    /// The skill of the zone at this directory, for the agents that work there
    #[arg(long, value_name = "DIR", value_parser = typed_path())]
    zone: Option<PathBuf>,
    /// The system's skill, for all agents
    #[arg(long)]
    system: bool,
}

impl TierArgs {
    fn locate(&self, mount: &MountFlag) -> CodedResult<(Volume, Option<Tier>)> {
        match &self.zone {
            Some(dir) => mount.locate(dir).map(|(volume, zone)| (volume, Some(Tier::Zone { zone }))),
            None => {
                Ok((mount.volume()?, self.system.then_some(Tier::System).or(self.personal.then_some(Tier::Personal))))
            }
        }
    }
}

fn versioned_name(text: &str) -> CodedResult<(String, Option<String>)> {
    match text.split_once('@') {
        None => Ok((text.to_owned(), None)),
        Some((name, digest)) if digest.len() >= DIGITS && digest.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
            Ok((name.to_owned(), Some(digest.to_ascii_lowercase())))
        }
        Some(_) => Err(error!(InvalidInput, "expected at least {DIGITS} hexadecimal digits after @")),
    }
}

fn add(volume: &Volume, tier: Tier, folder: RawPath, files: Bundle) -> CodedResult<SkillInfo> {
    let parts = files.parts();
    if parts.len() == 1 {
        return volume.call(calls::add_skill(tier, folder, files));
    }
    let digest = files.digest()?;
    for (number, part) in parts.into_iter().enumerate() {
        volume.call(calls::upload_skill(digest.clone(), number, part))?;
    }
    volume.call(calls::add_uploaded_skill(tier, folder, digest))
}

/// Runs the command.
pub(super) fn run(args: &SkillArgs) -> CommandResult {
    match &args.command {
        SkillCommand::Add { dir, approve, tier, format } => {
            let dir = folder::locate(dir)?;
            let files = folder::read(&dir)?;
            let (volume, tier) = tier.locate(&args.mount)?;
            let tier = tier.unwrap_or(Tier::Personal);
            let mut skill = add(&volume, tier.clone(), RawPath(dir), files)?;
            if let Some(version) = skill.pending.take_if(|_| *approve) {
                skill = volume.call(calls::approve_skill(skill.name, Some(tier), version.digest))?;
            }
            report(&skill, *format)
        }
        SkillCommand::Ls { agent, format } => {
            show::list(&args.mount.volume()?.call(calls::list_skills(agent.clone()))?, *format)
        }
        SkillCommand::Show { skill, file, agent } => {
            let (volume, tier) = skill.tier.locate(&args.mount)?;
            show::content(&content(&volume, skill, tier, agent.clone())?, file.as_deref(), skill.format)
        }
        SkillCommand::Validate { dirs, format } => validate::run(dirs, *format),
        SkillCommand::Approve(named) => approve(named, &args.mount),
        SkillCommand::Rm { name, tier, format } => {
            let (volume, tier) = tier.locate(&args.mount)?;
            let skill = volume.call(calls::remove_skill(name.clone(), tier))?;
            format.print(&[format!("removed {} ({})", skill.name, skill.tier)], &skill)
        }
    }
}

fn approve(named: &Named, mount: &MountFlag) -> CommandResult {
    let (volume, tier) = named.tier.locate(mount)?;
    let SkillContent { skill, digest, .. } = content(&volume, named, tier.clone(), None)?;
    if Folder::of(&skill) == Some(Folder::Changed) {
        let notice = error!(InvalidState, "the folder of {} has changed since it was added", skill.name)
            .hint("`skill add` stores the edit");
        if skill.pending.is_none() {
            return Err(notice);
        }
        warn(&notice.to_string());
    }
    let mut approved = volume.call(calls::approve_skill(skill.name, tier, digest))?;
    if approved.pending.take().is_some() {
        warn("that version was approved already, and a newer one awaits approval");
    }
    report(&approved, named.format)
}

fn report(skill: &SkillInfo, format: Format) -> CommandResult {
    let version = format!("{}@{}", skill.name, skill.newest().map_or("", |version| short(&version.digest)));
    let line = match skill.pending {
        Some(_) => {
            format!("added {version} ({}): agents see it after `nexus-fuse skill approve {version}`", skill.tier)
        }
        None => format!("{version} ({}) is approved", skill.tier),
    };
    format.print(&[line], skill)
}

fn content(volume: &Volume, named: &Named, tier: Option<Tier>, agent: Option<String>) -> CodedResult<SkillContent> {
    let (name, digest) = named.skill.clone();
    volume.call(calls::show_skill(name, tier, agent, digest))
}
