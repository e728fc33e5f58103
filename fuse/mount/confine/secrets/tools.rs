//! Makes the programs in a sandbox trust its relay, and git use the stand-ins.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use nexus_sandbox::relay::secrets::{Interceptor, Roots};
use nexus_sandbox::{FileCopy, Sandbox};
use nexus_services::api::{AllowedPush, SecretRules};

/// All that the user trusts, and the relay's authority.
pub(super) const BUNDLE: &str = "/run/nexus-trust/bundle.pem";
/// For programs that bring their own certificates.
const ALWAYS_SET: [&str; 7] = [
    "SSL_CERT_FILE",
    "NODE_EXTRA_CA_CERTS",
    "REQUESTS_CA_BUNDLE",
    "DENO_CERT",
    "HEX_CACERTS_PATH",
    "HTTPLIB2_CA_CERTS",
    "PERL_LWP_SSL_CA_FILE",
];
/// Setting these would override the settings files of their programs.
const REPLACED_IF_SET: [&str; 12] = [
    "AWS_CA_BUNDLE",
    "BUNDLE_SSL_CA_CERT",
    "CARGO_HTTP_CAINFO",
    "CODEX_CA_CERTIFICATE",
    "COMPOSER_CAFILE",
    "CURL_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "NIX_SSL_CERT_FILE",
    "NPM_CONFIG_CAFILE",
    "PIP_CERT",
    "YARN_HTTPS_CA_FILE_PATH",
    "npm_config_cafile",
];
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
const JAVA_STORE: &str = "/run/nexus-trust/cacerts";
const MAX_BUNDLE_BYTES: u64 = 2 << 20;

/// As in TLS libraries, a list of certificates that cannot be read is skipped.
fn read_bundle(path: &Path) -> Option<Vec<u8>> {
    let found = path.metadata().ok()?;
    if found.is_file() && found.len() <= MAX_BUNDLE_BYTES { std::fs::read(path).ok() } else { None }
}

/// The system's bundles, and those that a preset shows because the user's settings name them, as npm's `cafile` does.
fn bundle_files(sandbox: &Sandbox) -> Vec<FileCopy> {
    let mut all = Vec::new();
    for path in SYSTEM_BUNDLES.map(PathBuf::from).iter().chain(&sandbox.read_if_present) {
        if path.extension().is_some_and(|extension| ["pem", "crt", "cer"].map(OsStr::new).contains(&extension))
            && !sandbox.copies.iter().any(|copy| copy.path == *path)
            && let Some(content) = read_bundle(path)
            && String::from_utf8_lossy(&content).contains("-BEGIN CERTIFICATE-")
        {
            all.push(FileCopy { path: path.clone(), content });
        }
    }
    all
}

/// Where the certificates are that the relay trusts.
pub(super) fn root_paths(sandbox: &Sandbox) -> BTreeSet<PathBuf> {
    let variables = ALWAYS_SET.iter().chain(&REPLACED_IF_SET).filter_map(|name| sandbox.env.get(OsStr::new(name)));
    let mut files: BTreeSet<_> = variables.map(PathBuf::from).collect();
    files.extend(SYSTEM_BUNDLES.map(PathBuf::from));
    for own in ["SSL_CERT_FILE", "SSL_CERT_DIR"].into_iter().filter_map(std::env::var_os) {
        files.extend(std::env::split_paths(&own));
    }
    files.retain(|path| path.exists());
    files
}

pub(super) fn trust(sandbox: &mut Sandbox, roots: &Roots, authority_pem: &str) {
    sandbox.copies.push(FileCopy { path: BUNDLE.into(), content: (roots.to_pem() + authority_pem).into_bytes() });
    for mut bundle in bundle_files(sandbox) {
        bundle.content.push(b'\n');
        bundle.content.extend(authority_pem.as_bytes());
        sandbox.copies.push(bundle);
    }
    sandbox.env.extend(ALWAYS_SET.map(|name| (name.into(), BUNDLE.into())));
    for name in REPLACED_IF_SET {
        if let Some(value) = sandbox.env.get_mut(OsStr::new(name)) {
            *value = BUNDLE.into();
        }
    }
}

/// Only this variable reaches every JVM, including those that a build tool downloads or starts.
pub(super) fn trust_in_java(sandbox: &mut Sandbox, roots: &Roots, interceptor: &Interceptor) {
    let content = interceptor.java_trust_store(roots, &java_stores(sandbox));
    sandbox.copies.push(FileCopy { path: JAVA_STORE.into(), content });
    // The last option counts, so a store that the user has named stays.
    let mut options = OsString::from(format!("-Djavax.net.ssl.trustStore={JAVA_STORE}"));
    let variable = sandbox.env.entry("JAVA_TOOL_OPTIONS".into()).or_default();
    if !variable.is_empty() {
        options.push(" ");
        options.push(&*variable);
    }
    *variable = options;
}

/// The trust stores of the command's JDKs, to which a company may have added its authority.
fn java_stores(sandbox: &Sandbox) -> Vec<Vec<u8>> {
    let mut homes = BTreeSet::from_iter(sandbox.env.get(OsStr::new("JAVA_HOME")).map(PathBuf::from));
    for dir in sandbox.env.get(OsStr::new("PATH")).into_iter().flat_map(std::env::split_paths) {
        if let Ok(program) = dir.join("java").canonicalize() {
            homes.extend(program.ancestors().nth(2).map(Path::to_owned));
        }
    }
    let mut stores = Vec::new();
    for home in homes {
        for name in ["lib/security/cacerts", "lib/security/jssecacerts", "jre/lib/security/cacerts"] {
            stores.extend(read_bundle(&home.join(name)));
        }
    }
    stores
}

/// This only makes git work. The relay enforces the rules, whatever git's settings are.
pub(super) fn configure_git(sandbox: &mut Sandbox, rules: &SecretRules) {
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
