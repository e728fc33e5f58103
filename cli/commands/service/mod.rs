//! `nexus-fuse service`: lists, loads and unloads the services of a running daemon.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use nexus_client::find::Volume;
use nexus_control::calls::{self, Call};
use nexus_services::api::ServiceInfo;

use crate::exit::CommandResult;
use crate::output::{Format, print_line, print_lines, table};
use crate::services::{MountFlag, or_dash};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse service ls
  nexus-fuse service load event-log
  nexus-fuse service unload event-log

Commands load the services that they need. The volume remembers them across restarts.";

const UNLOAD: &str = "\
Examples:
  nexus-fuse service unload rebac

Its records are kept. Views that depend on it deny all access until they are mounted again.";

/// List, load and unload the daemon's services
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct ServiceArgs {
    #[command(subcommand)]
    command: ServiceCommand,
    #[command(flatten)]
    mount: MountFlag,
}

#[derive(Subcommand, Debug, Clone)]
enum ServiceCommand {
    /// List the services, and whether they are loaded
    #[command(after_help = "Examples:\n  nexus-fuse service ls --json")]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// Load services, and those that they need
    #[command(after_help = "Examples:\n  nexus-fuse service load event-log usage-log")]
    Load {
        /// The services
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Unload services, and those that need them
    #[command(after_help = UNLOAD)]
    Unload {
        /// The services
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Run one of a loaded service's own commands
    #[command(after_help = "Examples:\n  nexus-fuse service call my-service 'flush now'")]
    Call {
        /// The service
        name: String,
        /// The command, as one argument
        text: String,
    },
}

/// Runs the command.
pub(super) fn run(args: &ServiceArgs) -> CommandResult {
    let volume = args.mount.volume()?;
    match args.command.clone() {
        ServiceCommand::Ls { format } => {
            let services = volume.call(calls::list_services())?;
            format.print(&table(["NAME", "LOADED", "NEEDS", "PURPOSE"], services.iter().map(row)), &services)
        }
        ServiceCommand::Load { names } => switch(&volume, &names, calls::load_service, "loaded"),
        ServiceCommand::Unload { names } => switch(&volume, &names, calls::unload_service, "unloaded"),
        ServiceCommand::Call { name, text } => {
            print_lines(&volume.call(calls::call_service(name, text))?.lines().map(str::to_owned).collect::<Vec<_>>())
        }
    }
}

/// Loads or unloads each of `services`, and reports all that changed with it.
fn switch(volume: &Volume, services: &[String], call: fn(String) -> Call<Vec<String>>, state: &str) -> CommandResult {
    for service in services {
        let _ = match volume.call(call(service.clone()))?.as_slice() {
            [] => print_line(&format!("{service} is {state} already"))?,
            changed => print_line(&format!("{state} {}", changed.join(", ")))?,
        };
    }
    Ok(ExitCode::SUCCESS)
}

fn row(service: &ServiceInfo) -> [String; 4] {
    let loaded = if service.loaded { "yes" } else { "no" };
    [service.name.clone(), loaded.to_owned(), or_dash(Some(service.needs.join(", "))), service.summary.clone()]
}
