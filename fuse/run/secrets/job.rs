//! Adds secrets and masked files to a job when it is submitted. Its record gets names and hosts, and no secret's value.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use nexus::Fs;
use nexus_client::notice::warn;
use nexus_client::{connect, find, rooted};
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;
use nexus_mount::confine::secrets::HostEnvironment;
use nexus_remote::{ConnectOptions, Endpoint};
use nexus_services::api::jobs::JobSpec;
use nexus_services::escape_pattern;

use super::forges;
use super::project::{ProjectFiles, ServerFiles};
use crate::rules::secrets::SecretArgs;

/// `endpoint` leads to the volume, if the job's paths are not those of a mount on this machine.
pub fn add_to_job(args: &SecretArgs, job: &mut JobSpec, endpoint: fn() -> CodedResult<Endpoint>) -> CodedResult<()> {
    if *args == SecretArgs::default() {
        return Ok(());
    }
    let flags = args.parsed()?;
    for flag in &flags {
        let name = &flag.name;
        if flag.source.is_some() || job.command.env.contains_key(name) {
            return Err(error!(
                InvalidInput,
                "a job gets the secret {name} from its daemon or worker, not from a source or --env"
            )
            .hint(format!(
                "put it in secrets/{name} beside that one's config.toml, or in its variable NEXUS_SECRET_{name}"
            )));
        }
        for variable in [name.clone(), format!("NEXUS_SECRET_{name}")] {
            let value = std::env::var(variable).unwrap_or_default();
            let words = job.command.argv.iter().map(|word| word.0.to_string_lossy());
            let mut texts = words.chain(job.command.env.values().map(Into::into));
            if !value.is_empty() && texts.any(|text| text.contains(&value)) {
                return Err(error!(InvalidInput, "the job's record would have the value of the secret {name}")
                    .hint(format!("let a shell in the sandbox expand it, as in sh -c '... ${name}'")));
            }
        }
    }
    let mut scope = job.rights.scope.decode();
    let dir = scope.write.iter().chain(&job.rights.dir).chain(&scope.read).next();
    let mut project = ProjectFiles {
        dir: dir.map_or(Path::new("/"), |dir| &dir.0).to_owned(),
        server: None,
        environment: HostEnvironment::without(|path| find::around(path).is_some()),
    };
    if connect::has_server() || rooted::selected().is_some() {
        let options = ConnectOptions { read_only: true, ..ConnectOptions::default() };
        let fs = Fs::connect_to(&endpoint()?, &options)?;
        project.server = Some(ServerFiles { fs, top: PathBuf::from("/") });
    } else if project.dir.is_file() {
        project.dir.pop();
    }

    let mut variables = BTreeMap::new();
    for file in project.dotenv_files(args, &flags)? {
        if project.server.is_none() && find::around(&file.path).is_none() {
            return Err(error!(InvalidInput, "cannot mask {}: it is outside the volume", printable(&file.path)));
        }
        warn(&file.notice("in a job"));
        scope.hide.push(escape_pattern(&file.path));
        variables.extend(file.variables(&args.unmask).map(|one| (one.name, one.value)));
    }
    variables.append(&mut job.command.env);
    job.command.env = variables;

    let rules = forges::rules(&flags, &args.allow_push, &project.remotes()?)?;
    if !flags.is_empty() {
        let mut own = scope.containment.pop().unwrap_or_default();
        own.network.get_or_insert_default().allow_host.extend(forges::host_rules(&rules));
        own.secrets = Some(Box::new(rules));
        scope.containment.push(own);
    }
    job.rights.scope = scope.encode();
    Ok(())
}
