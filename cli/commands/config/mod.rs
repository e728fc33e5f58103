//! `nexus-fuse config`: prints the settings that a mount would use, and where each came from.

mod effective;
#[cfg(test)]
mod tests;

use clap::Args;
use nexus::Settings;
use nexus::config::Environment;
use serde_json::json;

use self::effective::{Row, Sources};
use crate::commands::mount::MountArgs;
use crate::exit::CommandResult;
use crate::output::{Format, table};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse config                               # for the default volume
  nexus-fuse config --volume team --distro cloud
  nexus-fuse config --config ./nexus.toml --json

Takes the arguments of `mount`. Each value comes from a flag, the configuration file, a variable,
the distro, what an existing volume has saved, or the default. The credentials and parameters in
URLs and the text of a key command are not shown. It creates nothing and contacts no server.";

/// Show the settings that a mount would use, and where each came from
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, mut_arg("target", |target| target.required(false).default_value(".").hide(true)))]
pub(crate) struct ConfigArgs {
    #[command(flatten)]
    mount: MountArgs,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &ConfigArgs) -> CommandResult {
    let (environment, named) = (Environment::of_process(), &args.mount.volume.config);
    let (variables, file) = Settings::sources(named.as_deref())?;
    let path = named.clone().or_else(|| environment.config_file()).filter(|path| path.exists());
    let path = path.map(|path| path.display().to_string());
    let sources = Sources {
        variables,
        file,
        file_path: path.clone().unwrap_or_default(),
        flags: args.mount.settings()?,
        is_volume_named: args.mount.volume.volume.is_some(),
    };
    let rows = sources.explain(&environment)?;
    let lines = table(["SETTING", "VALUE", "SOURCE"], rows.iter().map(cells));
    args.format.print(&lines, &json!({ "file": path, "settings": rows }))
}

fn cells(row: &Row) -> [String; 3] {
    let sources: Vec<String> = row.sources.iter().map(ToString::to_string).collect();
    [row.key.to_owned(), row.value.clone().unwrap_or_else(|| "-".to_owned()), sources.join(", ")]
}
