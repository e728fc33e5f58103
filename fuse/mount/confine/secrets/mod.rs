//! Gives the sandbox of a run or job its secrets: stand-ins inside, and the values in its relay.

mod source;
mod tools;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt::Display;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus::config::Environment;
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use nexus_sandbox::relay::secrets::{Interceptor, PushRule, Roots, Secret, SecretValue, Settings};
use nexus_sandbox::{Files, Sandbox, Shown};
use nexus_services::api::{AllowedPush, Bundle, SecretRules};

use self::source::Reader;
pub use self::source::{HostEnvironment, SecretSource, shell_words};

/// Starts the variables in which a daemon or worker has the secrets of its jobs.
pub(super) const VARIABLE_PREFIX: &str = "NEXUS_SECRET_";

/// By the name of the secret.
pub type SecretSources = BTreeMap<String, SecretSource>;

/// Reads the values. This comes last, since it checks what the sandbox shows.
pub fn equip(sandbox: &mut Sandbox, rules: &SecretRules, sources: SecretSources) -> CodedResult<()> {
    if sandbox.network.is_empty() {
        return Err(error!(InvalidInput, "a secret needs network rules"));
    }
    let mut settings = Settings { forges: rules.forges.clone(), ..Settings::default() };
    if let Some(AllowedPush { host, repository, branches }) = rules.push.clone() {
        settings.push = Some(PushRule { host, repository, branches });
    }
    let mut files = Vec::new();
    for (name, source) in sources {
        files.extend(source.files().iter().cloned());
        let reader = Reader::new(&name, source);
        let value = reader.get().map_err(|problem| error!(InvalidInput, "{problem}"))?;
        replace_value(sandbox, &name, &value)?;
        let hosts = rules.hosts.get(&name).cloned().unwrap_or_default();
        settings.secrets.push(Secret { stand_in: SecretRules::stand_in(&name), name, hosts, value: Box::new(reader) });
    }
    let root_paths = tools::root_paths(sandbox);
    let roots = Roots::load(&root_paths);
    let interceptor = Interceptor::new(settings, &roots).context("cannot prepare the relay for secrets")?;
    tools::trust(sandbox, &roots, interceptor.authority_pem());
    tools::trust_in_java(sandbox, &roots, &interceptor);
    tools::configure_git(sandbox, rules);
    sandbox.interceptor = Some(Arc::new(interceptor));
    sandbox.restart_init_as = Some(super::PROCESS_NAME);

    // A lasting home shows none of the user's files, but would count as a writable directory of the host.
    let home_source = sandbox.home_source.take();
    let shown = sandbox.explain();
    sandbox.home_source = home_source;
    let shown = shown.map_err(|problem| error!(InvalidInput, "{problem}"))?;
    let shown_at = |path: &Path| path.ancestors().find_map(|dir| shown.get(dir));
    if shown_at(tools::BUNDLE.as_ref()) != Some(&Shown::Copy) {
        return Err(error!(InvalidInput, "a secret needs the sandbox's own /run").hint("give only paths below /run"));
    }
    let is_writable = |path: &Path| {
        shown_at(path) == Some(&Shown::View)
            || shown.values().any(|one| matches!(one, Shown::Writable(source) if path.starts_with(source)))
    };
    for path in root_paths {
        let found = nexus_sandbox::resolve(&path)?;
        if is_writable(&found.path) || found.links.iter().any(|(link, _)| is_writable(link)) {
            return Err(error!(InvalidInput, "the command could add a trusted authority to {}", printable(&path))
                .hint("with --secret, keep the certificates that your variables name where the command cannot write"));
        }
    }
    for file in files {
        let found = nexus_sandbox::resolve(&file).with_context(|| format!("cannot access {}", printable(&file)))?;
        let is_bound = |one: &Shown| matches!(one, Shown::Writable(source) if found.path.starts_with(source));
        // Covering the file would not do: Linux removes that mount when a rotation replaces the file.
        if matches!(shown_at(&found.path), Some(Shown::ReadOnly | Shown::Writable(_)))
            || shown_at(&found.path) != Some(&Shown::Hidden) && shown.values().any(is_bound)
            || matches!(found.path.parent().and_then(shown_at), Some(Shown::ReadOnly | Shown::Writable(_)))
        {
            return Err(error!(InvalidInput, "the command could read {}, the source of a secret", printable(&file))
                .hint(
                    "keep it in a part of your home directory that the command does not get, or --hide its directory",
                ));
        }
        if found.links.iter().any(|(link, _)| matches!(shown_at(link), Some(Shown::Writable(_) | Shown::View))) {
            return Err(error!(InvalidInput, "the command could change where {} leads", printable(&file))
                .hint("name the secret's file itself"));
        }
        if found.path.metadata()?.nlink() > 1 {
            return Err(error!(InvalidInput, "{}, the source of a secret, has another hard link", printable(&file))
                .hint("replace it with a copy"));
        }
    }
    for (name, value) in &sandbox.env {
        check_lacks_values(sandbox, format!("the variable {}", printable(name)), value.as_bytes())?;
    }
    // A stand-in in a copy could be written back over the user's login.
    for copy in sandbox.copies.iter().chain(&sandbox.added_files) {
        check_lacks_values(sandbox, printable(&copy.path), &copy.content)?;
    }
    Ok(())
}

/// Checks something that the command gets. This comes after [`equip`].
pub fn check_lacks_values(sandbox: &Sandbox, place: impl Display, content: &[u8]) -> CodedResult<()> {
    if sandbox.interceptor.as_ref().is_some_and(|interceptor| interceptor.finds_value(content)) {
        return Err(error!(InvalidInput, "the command could read the value of a secret in {place}")
            .hint("remove it there, or keep that from the command"));
    }
    Ok(())
}

/// Gives the command a script or context in `dir`, unless that has a value. This comes after [`equip`].
pub fn add_bundle(sandbox: &mut Sandbox, dir: PathBuf, bundle: Bundle) -> CodedResult<()> {
    for file in &bundle.0 {
        check_lacks_values(sandbox, printable(&dir.join(&file.path.0)), &file.content.0)?;
    }
    let write = move |dir: &Path| super::write_bundle(&bundle, dir).map_err(|error| error.to_string());
    sandbox.files = Some(Files { dir, write: Box::new(write) });
    Ok(())
}

/// Puts the stand-in into every variable that has the value, and fails if an argument has that.
fn replace_value(sandbox: &mut Sandbox, name: &str, value: &str) -> CodedResult<()> {
    let stand_in = SecretRules::stand_in(name);
    let has_value = |text: &OsStr| text.to_string_lossy().contains(value);
    for text in sandbox.env.values_mut().filter(|text| has_value(text)) {
        *text = text.to_string_lossy().replace(value, &stand_in).into();
    }
    sandbox.env.insert(name.into(), stand_in.into());
    if sandbox.command.iter().any(|word| has_value(word)) {
        return Err(error!(InvalidInput, "the command's arguments have the value of the secret {name}")
            .hint(format!("let a shell in the sandbox expand it, as in sh -c '... ${name}'")));
    }
    Ok(())
}

/// Whoever runs a daemon or worker provides the secrets of its jobs. If a job could name a source, it could read any
/// file of that machine, and run commands outside its sandbox.
pub(super) fn sources_of_job(rules: &SecretRules) -> CodedResult<SecretSources> {
    let config = Environment::of_process().config_file().unwrap_or_else(|| "/etc/nexus/config.toml".into());
    let mut sources = SecretSources::new();
    for name in rules.hosts.keys() {
        if !SecretRules::is_name(name) {
            return Err(error!(InvalidInput, "{} cannot be the name of a secret", printable(name)));
        }
        let variable = format!("{VARIABLE_PREFIX}{name}");
        let file = config.with_file_name("secrets").join(name);
        let source = match std::env::var(&variable) {
            Ok(value) => SecretSource::Fixed(value),
            Err(_) if file.exists() => SecretSource::File(file),
            Err(_) => {
                return Err(error!(NotFound, "its daemon or worker does not have the secret {name}")
                    .hint(format!("put it in {} there, or in the variable {variable}", printable(&file))));
            }
        };
        sources.insert(name.clone(), source);
    }
    Ok(sources)
}
