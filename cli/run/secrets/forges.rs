//! Decides which hosts of secrets are forges, and where a push may go.

use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;
use nexus_sandbox::relay::secrets::canonical_host;
use nexus_services::api::{AllowedPush, SecretRules};

use crate::rules::secrets::{BranchPattern, SecretFlag};

const FORGES: [&str; 6] = ["github.com", "gitlab.com", "bitbucket.org", "codeberg.org", "gitea.com", "dev.azure.com"];
/// Those whose API has a host of its own, which gets the secret too.
const WITH_API_HOST: [&str; 2] = ["github.com", "bitbucket.org"];

/// One URL of a remote of the project.
pub(crate) struct GitRemote {
    pub name: String,
    pub is_for_push: bool,
    /// `None` unless it is for HTTPS or SSH.
    pub url: Option<RemoteUrl>,
}

#[derive(Debug, PartialEq)]
pub(crate) struct RemoteUrl {
    /// Without the port of SSH.
    host: String,
    repository: String,
    /// For SSH, all that comes before the repository.
    ssh_prefix: Option<String>,
}

impl RemoteUrl {
    pub(super) fn parse(url: &str) -> Option<RemoteUrl> {
        let (authority, path) = match url.split_once("://") {
            Some(("https" | "ssh" | "git+ssh", rest)) => rest.split_once('/')?,
            Some(_) => return None,
            None => url.split_once(':')?,
        };
        let path = path.trim_start_matches('/');
        let mut host = authority.rsplit('@').next()?;
        let mut ssh_prefix = None;
        if !url.starts_with("https://") {
            host = host.split(':').next()?;
            host = if host == "ssh.github.com" { "github.com" } else { host };
            ssh_prefix = Some(url.strip_suffix(path)?.to_owned());
        }
        let path = path.trim_end_matches('/');
        let repository = path.strip_suffix(".git").unwrap_or(path).to_owned();
        (!repository.is_empty()).then_some(RemoteUrl { host: canonical_host(host).ok()?, repository, ssh_prefix })
    }

    fn is_at(&self, host: &str) -> bool {
        self.host == host || self.ssh_prefix.is_some() && self.host == name_of(host)
    }
}

fn name_of(host: &str) -> &str {
    host.split(':').next().unwrap_or(host)
}

pub(super) fn rules(
    flags: &[SecretFlag],
    branches: &[BranchPattern],
    remotes: &[GitRemote],
) -> CodedResult<SecretRules> {
    let urls = || remotes.iter().filter_map(|remote| remote.url.as_ref());
    let mut rules = SecretRules::default();
    for SecretFlag { name, hosts, .. } in flags {
        if hosts.is_empty() {
            return Err(
                error!(InvalidInput, "the host of the secret {name} is not known").hint(format!("write {name}@HOST"))
            );
        }
        let mut all = hosts.clone();
        all.extend(
            hosts.iter().filter(|host| WITH_API_HOST.contains(&host.as_str())).map(|host| format!("api.{host}")),
        );
        all.sort();
        all.dedup();
        for host in &all {
            let server = name_of(host);
            let site =
                ["api.", "uploads.", "www."].iter().find_map(|start| server.strip_prefix(start)).unwrap_or(server);
            if FORGES.contains(&site)
                || urls().any(|url| [site, server].contains(&name_of(&url.host)))
                || SecretRules::is_forge_token(name)
            {
                rules.forges.push(host.clone());
            }
            // Submodules and dependencies use the first two.
            let mut prefixes = vec![format!("git@{server}:"), format!("ssh://git@{server}/")];
            prefixes.extend(urls().filter(|url| url.is_at(host)).filter_map(|url| url.ssh_prefix.clone()));
            for prefix in prefixes {
                rules.ssh_prefixes.entry(prefix).or_insert_with(|| host.clone());
            }
        }
        rules.hosts.insert(name.clone(), all);
    }
    if !branches.is_empty() {
        let url = push_url(remotes)?;
        let Some(host) = rules.forges.iter().find(|host| url.is_at(host)).cloned() else {
            return Err(error!(InvalidInput, "--allow-push needs a secret for the project's remote")
                .hint(format!("give --secret NAME@{}", url.host)));
        };
        let branches = branches.iter().map(|pattern| pattern.0.clone()).collect();
        rules.push = Some(AllowedPush { host, repository: url.repository.clone(), branches });
    }
    Ok(rules)
}

/// Whether a command that changes the remotes would change what the same flags allow the next one.
pub(super) fn depend_on_remotes(found: &SecretRules, flags: &[SecretFlag]) -> CodedResult<bool> {
    Ok(found.push.is_some() || found.forges != rules(flags, &[], &[])?.forges)
}

fn push_url(remotes: &[GitRemote]) -> CodedResult<&RemoteUrl> {
    let is_own = |remote: &&GitRemote| remote.name == "origin" || remotes.iter().all(|other| other.name == remote.name);
    let Some(remote) = remotes.iter().filter(is_own).min_by_key(|remote| !remote.is_for_push) else {
        return Err(error!(
            InvalidInput,
            "--allow-push needs a git repository with the remote origin, or with only one"
        ));
    };
    remote.url.as_ref().ok_or_else(|| {
        error!(
            InvalidInput,
            "--allow-push needs an HTTPS or SSH URL, and the remote {} has none",
            printable(&remote.name)
        )
    })
}

/// The values of `--allow-host` that the secrets need.
pub(super) fn host_rules(rules: &SecretRules) -> impl Iterator<Item = String> {
    rules.hosts.values().flatten().map(|host| if host.contains(':') { host.clone() } else { format!("{host}:443") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_a_remote_names_the_same_repository() {
        for (url, prefix) in [
            ("https://me:dummy@Forge.test:443/me/app.git/", None),
            ("git@forge.test:me/app.git", Some("git@forge.test:")),
            ("forge.test:/me/app", Some("forge.test:/")),
            ("ssh://gitea@forge.test:2222/me/app.git", Some("ssh://gitea@forge.test:2222/")),
        ] {
            let expected = RemoteUrl {
                host: "forge.test".into(),
                repository: "me/app".into(),
                ssh_prefix: prefix.map(Into::into),
            };
            assert_eq!(RemoteUrl::parse(url), Some(expected), "{url}");
        }
        for url in ["/srv/app.git", "../a:b", "http://forge.test/me/app", "https://forge.test/"] {
            assert_eq!(RemoteUrl::parse(url), None, "{url}");
        }
    }
}
