//! Makes the programs in a sandbox trust its relay, and git use the stand-ins.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::PathBuf;

use nexus_sandbox::relay::secrets::Roots;
use nexus_sandbox::{FileCopy, Sandbox};
use nexus_services::api::{AllowedPush, SecretRules};

/// All that the user trusts, and the relay's authority.
pub const BUNDLE: &str = "/run/nexus-trust/bundle.pem";
/// For programs that bring their own certificates.
const ALWAYS_SET: [&str; 4] = ["SSL_CERT_FILE", "NODE_EXTRA_CA_CERTS", "REQUESTS_CA_BUNDLE", "DENO_CERT"];
/// Setting these would override the settings files of their programs.
const REPLACED_IF_SET: [&str; 8] = [
    "AWS_CA_BUNDLE",
    "CARGO_HTTP_CAINFO",
    "CODEX_CA_CERTIFICATE",
    "CURL_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "NPM_CONFIG_CAFILE",
    "PIP_CERT",
    "npm_config_cafile",
];
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Where the certificates are that the relay trusts.
pub fn root_paths(sandbox: &Sandbox) -> BTreeSet<PathBuf> {
    let variables = ALWAYS_SET.iter().chain(&REPLACED_IF_SET).filter_map(|name| sandbox.env.get(OsStr::new(name)));
    let mut files: BTreeSet<_> = variables.map(PathBuf::from).collect();
    files.extend(SYSTEM_BUNDLES.map(PathBuf::from));
    for own in ["SSL_CERT_FILE", "SSL_CERT_DIR"].into_iter().filter_map(std::env::var_os) {
        files.extend(std::env::split_paths(&own));
    }
    files.retain(|path| path.exists());
    files
}

pub fn trust(sandbox: &mut Sandbox, roots: &Roots, authority_pem: &str) {
    sandbox.copies.push(FileCopy { path: BUNDLE.into(), content: (roots.to_pem() + authority_pem).into_bytes() });
    for path in SYSTEM_BUNDLES {
        if let Ok(own) = std::fs::read(path) {
            let content = [own.as_slice(), b"\n", authority_pem.as_bytes()].concat();
            sandbox.copies.push(FileCopy { path: path.into(), content });
        }
    }
    sandbox.env.extend(ALWAYS_SET.map(|name| (name.into(), BUNDLE.into())));
    for name in REPLACED_IF_SET {
        if let Some(value) = sandbox.env.get_mut(OsStr::new(name)) {
            *value = BUNDLE.into();
        }
    }
}

/// This only makes git work. The relay enforces the rules, whatever git's settings are.
pub fn configure_git(sandbox: &mut Sandbox, rules: &SecretRules) {
    let mut settings = Vec::new();
    for (name, hosts) in &rules.hosts {
        let password = SecretRules::stand_in(name);
        for host in hosts {
            let user = if host == "bitbucket.org" { "x-token-auth" } else { "x-access-token" };
            // The empty value drops the user's own helpers. `true` takes the argument that git appends.
            settings.push(format!("credential.https://{host}.helper="));
            settings.push(format!("credential.https://{host}.helper=!echo password={password}; true"));
            settings.push(format!("credential.https://{host}.username={user}"));
            settings.push(format!("http.https://{host}.sslCAInfo={BUNDLE}"));
        }
    }
    for (prefix, host) in &rules.ssh_prefixes {
        settings.push(format!("url.https://{host}/.insteadOf={prefix}"));
    }
    // The longest match wins, so this overrides a user's rule that sends all pushes over SSH.
    if let Some(AllowedPush { host, repository, .. }) = &rules.push {
        settings.push(format!("url.https://{host}/{repository}.pushInsteadOf=https://{host}/{repository}"));
    }
    // Not GIT_CONFIG_KEY_0: agents keep variables with KEY in their names from their commands.
    let parameters = sandbox.env.entry("GIT_CONFIG_PARAMETERS".into()).or_default();
    for setting in settings {
        if !parameters.is_empty() {
            parameters.push(" ");
        }
        parameters.push(format!("'{}'", setting.replace('\'', "'\\''")));
    }
}
