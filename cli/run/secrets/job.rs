//! Adds secrets and masked files to a job when it is submitted. Its record gets names and hosts, and no secret's value.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use nexus::Fs;
use nexus_client::notice::warn;
use nexus_client::{connect, find, rooted};
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;
use nexus_mount::confine::secrets::HostEnvironment;
use nexus_remote::{ConnectOptions, Endpoint};
use nexus_services::api::SecretRules;
use nexus_services::api::jobs::JobSpec;
use nexus_services::escape_pattern;
use nexus_services::secrets::dotenv::{self, Assignment};

use super::forges;
use super::project::{ProjectFiles, ServerFiles};
use crate::rules::add_patterns;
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
    }
    let mut scope = job.rights.scope.clone();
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

    let mut assignments = Vec::new();
    if args.mask.is_empty() && !args.unmask.is_empty() {
        return Err(error!(InvalidInput, "--unmask needs --mask FILE"));
    }
    for file in project.dotenv_files(args, &flags)? {
        if project.server.is_none() && find::around(&file.path).is_none() {
            return Err(error!(InvalidInput, "cannot mask {}: it is outside the volume", printable(&file.path)));
        }
        // A job has no overlay that could show a substitute.
        warn(&format!(
            "in a job, {} is hidden, and the command gets its masked values as variables",
            printable(&file.path)
        ));
        for warning in &file.warnings {
            warn(warning);
        }
        scope.hide.push(escape_pattern(&file.path));
        assignments.extend(file.assignments);
    }
    // As with dotenv's loaders, the last assignment counts, and none replaces a variable that is set.
    let usual = nexus_sandbox::Sandbox::new(Vec::new()).env;
    for one in dotenv::mask(assignments.clone(), &args.unmask, &[]).into_iter().rev() {
        if !usual.contains_key(OsStr::new(&one.name)) {
            job.command.env.entry(one.name).or_insert(one.value);
        }
    }
    for flag in &flags {
        check_record(job, &flag.name, &assignments)?;
    }

    let rules = forges::rules(&flags, &args.allow_push, &project.remotes()?)?;
    if !scope.protects_git && forges::depend_on_remotes(&rules, &flags)? {
        scope.protects_git = true;
        let dir = if scope.write.is_empty() { job.rights.dir.as_ref() } else { None };
        add_patterns(&mut scope, dir.map(|dir| dir.0.as_path()))?;
    }
    if !flags.is_empty() {
        let mut own = scope.containment.pop().unwrap_or_default();
        own.network.get_or_insert_default().allow_host.extend(forges::host_rules(&rules));
        own.secrets = Some(Box::new(rules));
        scope.containment.push(own);
    }
    job.rights.scope = scope;
    Ok(())
}

/// Searches a job for the values that its submitter has for a secret. The worker would find one only once it is stored.
fn check_record(job: &JobSpec, name: &str, masked: &[Assignment]) -> CodedResult<()> {
    let mut values: Vec<_> = masked.iter().filter(|one| one.name == name).map(|one| one.value.clone()).collect();
    values.extend([name, &format!("NEXUS_SECRET_{name}")].into_iter().flat_map(std::env::var));
    values.retain(|value| value.trim().len() >= SecretRules::MIN_VALUE_BYTES);
    let mut texts: Vec<_> = job.command.argv.iter().map(|word| word.0.to_string_lossy()).collect();
    texts.extend(job.command.env.values().map(Into::into));
    texts.extend(job.command.script.iter().map(|(_, script)| String::from_utf8_lossy(&script.0)));
    texts.push(serde_json::to_string(&job.context).unwrap_or_default().into());
    if texts.iter().any(|text| values.iter().any(|value| text.contains(value.trim()))) {
        return Err(error!(InvalidInput, "the job's record would have the value of the secret {name}")
            .hint(format!("keep it out of arguments, scripts, --env and --unmask, and use ${name} in the sandbox")));
    }
    Ok(())
}
