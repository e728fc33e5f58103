//! `nexus-fuse preset`: prints the named profiles of `run`, and manages what they keep.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use nexus_client::values::typed_path;
use nexus_control::format::size;
use nexus_errors::CodedResult;
use nexus_kernel::util::text::printable;
use nexus_run::home::usage::{self, Removal, Usage};
use nexus_run::preset::{self, Preset};
use serde::Serialize;

use super::runs::inside;
use crate::exit::CommandResult;
use crate::output::{Format, table};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse preset ls
  nexus-fuse preset show claude
  nexus-fuse preset du

Your own presets are the files NAME.toml in ~/.config/nexus/presets. One with the name of a built-in
preset extends that, and base.toml extends all of them. Presets are never looked up in a project.";

/// List the presets of `run`, and manage what they keep
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct PresetArgs {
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
    /// List what is kept for each project: files written to the home directory, conversations and downloads
    #[command(after_help = "Examples:\n  nexus-fuse preset du")]
    Du {
        #[command(flatten)]
        format: Format,
    },
    /// Remove a project's cached downloads, or all that is kept for it
    #[command(after_help = "Examples:\n  nexus-fuse preset clean\n  nexus-fuse preset clean --everything ~/src/app")]
    Clean {
        /// The project or its folder, as `preset du` prints them
        #[arg(default_value = ".", value_parser = typed_path())]
        project: PathBuf,
        /// Also remove the files, conversations and answers that its runs have left. This cannot be undone
        #[arg(long)]
        everything: bool,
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
pub(super) fn run(args: &PresetArgs) -> CommandResult {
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
        Action::Du { .. } | Action::Clean { .. } if inside::is_cut_off() => Err(inside::refusal()),
        Action::Du { format } => {
            let all = usage::list()?;
            format.print(&table(["PROJECT", "KEPT", "DOWNLOADS", "FOLDER"], all.iter().map(usage_row)), &all)
        }
        Action::Clean { project, everything, format } => {
            let freed_bytes =
                usage::clean(project, if *everything { Removal::Everything } else { Removal::Downloads })?;
            format.print(&[format!("freed {}", size(freed_bytes))], &serde_json::json!({ "freed_bytes": freed_bytes }))
        }
    }
}

fn usage_row(usage: &Usage) -> [String; 4] {
    let project = usage.project.as_ref().map_or("unknown".to_owned(), |path| path.0.display().to_string());
    let folder = if usage.project.is_some() { &usage.folder } else { &usage.cache_folder };
    [project, size(usage.kept_bytes), size(usage.download_bytes), folder.0.display().to_string()]
}
