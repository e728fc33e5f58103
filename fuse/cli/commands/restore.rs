//! `nexus-fuse restore`.

use nexus::Config;
use nexus_kernel::text::printable;

use crate::cli::mount_args::RestoreArgs;
use crate::daemon::logger::rfc3339;

/// Files that are named one by one, at the most.
const MOST_NAMED: usize = 20;

/// Brings a volume back from its store; answers what to print.
pub fn run(args: &RestoreArgs) -> Result<String, String> {
    let config =
        args.settings().and_then(|settings| Config::load(None, settings)).map_err(|error| error.to_string())?;
    let restored = nexus::backup::restore(&config, &mut |text| eprintln!("{text}"));
    let restored = restored.map_err(|error| error.to_string())?;
    let volume = match (&args.volume, &args.data) {
        (Some(name), _) => format!(" --volume {}", printable(name)),
        (None, Some(_)) => format!(" --data {}", printable(&config.data)),
        (None, None) => String::new(),
    };
    let mut text = format!(
        "{} files and directories are back, as they were at {}, in {}\nMount them with `nexus-fuse mount DIR{volume}`",
        restored.inodes,
        rfc3339(restored.taken),
        printable(&config.data)
    );
    for note in &restored.notes {
        text.push_str(&format!("\nnote: {}", printable(note)));
    }
    if !restored.lossy.is_empty() {
        text.push_str(&format!(
            "\n{} files had content that is not in its store; reading what is missing gives an error:",
            restored.lossy.len()
        ));
        restored.lossy.iter().take(MOST_NAMED).for_each(|path| text.push_str(&format!("\n  {}", printable(path))));
        if restored.lossy.len() > MOST_NAMED {
            text.push_str("\n  ... (`nexus-fuse fsck` lists all)");
        }
    }
    Ok(text)
}
