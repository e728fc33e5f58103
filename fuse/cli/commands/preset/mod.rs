//! `nexus-fuse preset`: prints the named profiles of `run`.

use clap::{Args, Subcommand};
use nexus_errors::CodedResult;
use nexus_kernel::util::text::printable;
use nexus_run::preset::{self, Preset};
use serde::Serialize;

use crate::exit::CommandResult;
use crate::output::{Format, table};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse preset ls
  nexus-fuse preset show claude

Your own presets are the files NAME.toml in ~/.config/nexus/presets. One with the name of a built-in
preset extends that, and base.toml extends all of them. Presets are never looked up in a project.";

/// List and print the presets of `run`
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct PresetArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand, Debug, Clone)]
enum Action {
    /// List the built-in presets and your own
    #[command(after_help = "Examples:\n  nexus-fuse preset ls")]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// Print a preset, and those that it extends
    #[command(after_help = "Examples:\n  nexus-fuse preset show claude")]
    Show {
        /// The preset
        name: String,
        #[command(flatten)]
        format: Format,
    },
}

#[derive(Serialize)]
struct Listed {
    name: String,
    source: String,
    description: String,
}

/// Runs the command.
pub fn run(args: &PresetArgs) -> CommandResult {
    match &args.action {
        Action::Ls { format } => {
            let describe = |name: String| {
                let preset = Preset::load(&name)?;
                let source = preset.layers.first().map(|layer| layer.source.clone()).unwrap_or_default();
                Ok(Listed { name, source, description: preset.settings.description })
            };
            let loaded: Vec<CodedResult<_>> = preset::names().into_iter().map(describe).collect();
            let problem = loaded.iter().find_map(|one| one.as_ref().err().cloned());
            let all: Vec<_> = loaded.into_iter().flatten().collect();
            let row = |one: &Listed| [&one.name, &one.source, &one.description].map(|text| printable(text).to_string());
            format
                .print(&table(["NAME", "SOURCE", "DESCRIPTION"], all.iter().map(row)), &all)
                .and_then(|status| problem.map_or(Ok(status), Err))
        }
        Action::Show { name, format } => {
            let layers = Preset::load(name)?.layers;
            let mut lines = Vec::new();
            for layer in &layers {
                lines.push(format!("# {} ({})", layer.name, printable(&layer.source)));
                lines
                    .extend(layer.text.lines().chain([""]).map(|line| printable(&line.replace('\t', " ")).to_string()));
            }
            lines.pop();
            format.print(&lines, &layers)
        }
    }
}
