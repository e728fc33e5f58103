//! `nexus-fuse index embeddings`: shows and sets the endpoint of semantic search.

use std::path::PathBuf;

use clap::Args;
use nexus_client::find::Volume;
use nexus_client::values::ttl;
use nexus_control::calls;
use nexus_services::api::RawPath;
use nexus_services::api::search::{Endpoint, KeySource};

use crate::exit::CommandResult;
use crate::output::{Format, duration, field};
use crate::services::or_dash;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse index embeddings --url http://localhost:11434/v1/embeddings --model all-minilm
  nexus-fuse index embeddings --url https://llm.example.com/v1 --model embed-3 \\
      --key-file /etc/nexus/llm.key
  nexus-fuse index embeddings --off

The text of all indexed files is sent to the endpoint, and so is each semantic query. After a change of
the model, all files are embedded again.";

/// Show or set the embeddings endpoint, which semantic search needs
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct EmbeddingsArgs {
    /// The URL of a server with OpenAI's embeddings API
    #[arg(long, requires = "model")]
    url: Option<String>,
    /// The name of the model
    #[arg(long, value_name = "NAME", requires = "url")]
    model: Option<String>,
    /// The file from which the daemon reads the API key
    #[arg(long, value_name = "FILE", requires = "url")]
    key_file: Option<PathBuf>,
    /// The daemon's environment variable that has the API key
    #[arg(long, value_name = "NAME", requires = "url", conflicts_with = "key_file")]
    key_env: Option<String>,
    /// How long one request may take
    #[arg(long, value_name = "DURATION", value_parser = ttl, default_value = "60s", requires = "url")]
    timeout: u64,
    /// Remove the endpoint and all vectors
    #[arg(long, conflicts_with = "url")]
    off: bool,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &EmbeddingsArgs, volume: &Volume) -> CommandResult {
    let file = args.key_file.as_ref().map(std::path::absolute).transpose()?;
    let key = file.map(RawPath).map(KeySource::File).or(args.key_env.clone().map(KeySource::Variable));
    let endpoint = args.url.clone().zip(args.model.clone());
    let call = match endpoint.map(|(url, model)| Endpoint { url, model, key, timeout_sec: args.timeout }) {
        None if !args.off => calls::embeddings(),
        endpoint => calls::set_embeddings(endpoint),
    };
    let endpoint = volume.call(call)?;
    let lines = match &endpoint {
        None => vec!["there is no embeddings endpoint".to_owned()],
        Some(Endpoint { url, model, key, timeout_sec }) => vec![
            field("url", url),
            field("model", model),
            field("key", or_dash(key.as_ref())),
            field("timeout", duration(*timeout_sec)),
        ],
    };
    args.format.print(&lines, &serde_json::json!({"endpoint": endpoint}))
}
