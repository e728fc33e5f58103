//! `nexus-fuse agent`: the subcommands that register, inspect, suspend and remove agents.

mod add;
mod show;

use clap::{Args, Subcommand};
use nexus_client::values::agent_name;
use nexus_services::api::Request;

use crate::exit::CommandResult;
use crate::output::Format;
use crate::services::{MountFlag, change};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse agent add reviewer --for bob --read /mnt/nexus/deals/acme --ttl 2h
  nexus-fuse mount /srv/reviewer --as agent:reviewer
  nexus-fuse agent ls
  nexus-fuse agent suspend reviewer

An agent has its owner's rights, as far as its own scope goes.";

const SUSPEND: &str = "\
Examples:
  nexus-fuse agent suspend reviewer

Its views deny everything, and its tokens and open files stop working. Its processes keep running.";

const RESUME: &str = "\
Examples:
  nexus-fuse agent resume reviewer

Its views and tokens work again. Files that it had open must be opened again.";

/// Register, inspect, suspend and remove agents
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct AgentArgs {
    #[command(subcommand)]
    command: AgentCommand,
    #[command(flatten)]
    mount: MountFlag,
}

#[derive(Subcommand, Debug, Clone)]
enum AgentCommand {
    Add(Box<add::AddArgs>),
    /// List agents, with their owner and state
    #[command(after_help = "Examples:\n  nexus-fuse agent ls --json")]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// Show an agent, with its scope
    #[command(after_help = "Examples:\n  nexus-fuse agent show reviewer")]
    Show {
        #[command(flatten)]
        agent: Named,
        #[command(flatten)]
        format: Format,
    },
    /// Stop all access by an agent
    #[command(after_help = SUSPEND)]
    Suspend(Named),
    /// Let a suspended agent work again
    #[command(after_help = RESUME)]
    Resume(Named),
    /// Remove an agent, with its sub-agents and tokens
    #[command(after_help = "Examples:\n  nexus-fuse agent rm reviewer")]
    Rm(Named),
    /// Record that an agent is alive
    #[command(after_help = "Examples:\n  nexus-fuse agent heartbeat reviewer")]
    Heartbeat {
        /// The agent [default: the caller]
        #[arg(value_parser = agent_name)]
        name: Option<String>,
    },
}

#[derive(Args, Debug, Clone)]
struct Named {
    /// The agent
    #[arg(value_parser = agent_name)]
    name: String,
}

/// Runs the command.
pub(super) fn run(args: &AgentArgs) -> CommandResult {
    let (done, request) = match args.command.clone() {
        AgentCommand::Add(add) => return add::run(*add, &args.mount),
        AgentCommand::Ls { format } => return show::all(&args.mount.volume()?, format),
        AgentCommand::Show { agent, format } => return show::one(&args.mount.volume()?, &agent.name, format),
        AgentCommand::Suspend(Named { name }) => {
            (format!("suspended agent {name}"), Request::SetSuspended { name, suspended: true })
        }
        AgentCommand::Resume(Named { name }) => {
            (format!("resumed agent {name}"), Request::SetSuspended { name, suspended: false })
        }
        AgentCommand::Rm(Named { name }) => (format!("removed agent {name}"), Request::RemoveAgent { name }),
        AgentCommand::Heartbeat { name } => ("recorded the heartbeat".to_owned(), Request::Heartbeat { name }),
    };
    change(&args.mount.volume()?, request, &done)
}
