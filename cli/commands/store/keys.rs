//! `nexus-fuse store keys`: says which keys of an encrypted store are still needed.

use clap::Args;
use nexus::backup::{KeyRole, KeyUsage, key_usage};
use nexus::config::{Codec, KeySource, KeyUse, StoreLocation};
use nexus_errors::error;
use serde_json::{Value, json};

use crate::args::{LocationArgs, hidden_mount_flag};
use crate::exit::CommandResult;
use crate::output::{Format, table};
use crate::progress::Progress;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse store keys s3://bucket/prefix --key file:/root/keys

Reads the end of every object in the store of a volume or a zone, and changes nothing. A key can be
removed from its source once no object needs it, and every daemon that writes to the store has been
started with a newer first key. Exits with 1 if objects need a key that the source lacks.";

/// Show which keys of an encrypted store are still needed
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, arg = hidden_mount_flag())]
pub(crate) struct KeysArgs {
    #[command(flatten)]
    location: LocationArgs,
    /// The store's keys: file:/PATH, env:NAME or command:COMMAND
    #[arg(long, visible_alias = "store-key", value_name = "SOURCE")]
    key: KeySource,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &KeysArgs) -> CommandResult {
    let LocationArgs { url, endpoint, region, .. } = args.location.clone();
    let coding = Codec { key: Some(KeyUse { source: args.key.clone(), mark: String::new() }), ..Codec::default() };
    let location = StoreLocation { coding, url, endpoint, region, credentials: args.location.credentials()? };
    let keys = Progress::during("reading the objects", || key_usage(&location))?;
    let mut rows = Vec::new();
    let mut entries = Vec::new();
    for (index, key) in keys.iter().enumerate() {
        let position = (key.role != KeyRole::Missing).then_some(index + 1);
        let id = hex::encode(key.id);
        let position_text = position.map_or_else(|| "-".to_owned(), |position| position.to_string());
        entries.push(json!({ "position": position, "id": id, "objects": key.objects, "needed": !is_unused(key) }));
        rows.push([position_text, id, key.objects.to_string(), describe(key).to_owned()]);
    }
    let printed =
        args.format.print(&table(["KEY", "ID", "OBJECTS", "STATE"], rows), &json!({ "keys": Value::from(entries) }));
    if keys.iter().any(|key| key.role == KeyRole::Missing) {
        return Err(
            error!(NotFound, "objects need a key that the source lacks").hint("put it back, before the last key")
        );
    }
    printed
}

fn is_unused(key: &KeyUsage) -> bool {
    key.role == KeyRole::Earlier && key.objects == 0
}

fn describe(key: &KeyUsage) -> &'static str {
    match key.role {
        KeyRole::Current => "needed: it encrypts new objects",
        KeyRole::Names => "always needed: the names of all objects depend on the last key",
        KeyRole::Earlier if is_unused(key) => "not needed any more",
        KeyRole::Earlier => "needed by files, snapshots or kept backups",
        KeyRole::Missing => "missing from the source",
    }
}
