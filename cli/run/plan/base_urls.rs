//! Allows the hosts that the user has configured in place of a preset's: a gateway to the model, or a registry's mirror.
//!
//! A *setting* is the name of one of the command's variables, or `FILE#KEY`. In JSON and TOML, the key has dots between
//! its levels, and `*` stands for any one. Other files are read as lines of `KEY=VALUE` or `KEY: VALUE`.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use nexus_errors::{CodedResult, error};
use nexus_sandbox::relay::secrets::canonical_host;
use nexus_services::api::SecretRules;
use serde_json::Value;

use crate::machine::Machine;
use crate::policy::Policy;
use crate::preset::{Settings, absolute};
use crate::rules::{ContainmentArgs, HostRule};

/// The settings that name mirrors, for each set of hosts.
const MIRRORS: [(&str, &[&str]); 4] = [
    ("@npm", &["NPM_CONFIG_REGISTRY", "npm_config_registry", "~/.npmrc#registry"]),
    ("@go", &["GOPROXY", "~/.config/go/env#GOPROXY"]),
    ("@rust", &["~/.cargo/config.toml#source.*.registry"]),
    (
        "@python",
        &[
            "PIP_INDEX_URL",
            "UV_DEFAULT_INDEX",
            "UV_INDEX_URL",
            "~/.config/pip/pip.conf#index-url",
            "~/.pip/pip.conf#index-url",
            "~/.config/uv/uv.toml#index-url",
            "~/.config/uv/uv.toml#index.*.url",
        ],
    ),
];

/// `env` has the command's variables, and `top` is where it sees its view.
pub(super) fn allow(
    policy: &mut Policy,
    env: &BTreeMap<OsString, OsString>,
    top: &Path,
    machine: &Machine,
) -> CodedResult<()> {
    let Some(preset) = &policy.preset else { return Ok(()) };
    let rules = &mut policy.rules.containment;
    if !rules.takes_further_hosts() {
        return Ok(());
    }
    let writable = writable_paths(&policy.rules.write, preset, top, machine)?;
    let mut settings: Vec<_> = preset.base_urls.iter().map(String::as_str).collect();
    for (set, of_set) in MIRRORS {
        if rules.allow_host.iter().any(|host| host.0 == set) {
            settings.extend(of_set);
        }
    }
    for setting in settings {
        let values = match setting.rsplit_once('#') {
            Some((file, key)) => {
                read_key(&absolute(file.as_ref(), machine)?, key, &writable, machine).unwrap_or_default()
            }
            None => {
                let mut value = env.get(OsStr::new(setting));
                // The variables of package managers pass without `env`, in a later step of the plan.
                if MIRRORS.iter().any(|(_, of_set)| of_set.contains(&setting)) {
                    value = value.or(machine.variable(setting));
                }
                Vec::from_iter(value.map(|value| value.to_string_lossy().into_owned()))
            }
        };
        for value in values {
            // Only Go has a list. Elsewhere a comma may be part of a password.
            let separators: &[char] = if setting.ends_with("GOPROXY") { &[',', '|'] } else { &[] };
            for url in value.split(separators) {
                add_rule(url, rules);
            }
        }
    }
    Ok(())
}

/// The host of the first of a key's `secret_hosts` that is set, so that a gateway's key does not go to the model's maker.
pub(super) fn host_of_secret(
    name: &str,
    policy: &Policy,
    env: &BTreeMap<OsString, OsString>,
    top: &Path,
    machine: &Machine,
) -> CodedResult<Option<String>> {
    let Some(preset) = &policy.preset else { return Ok(None) };
    let writable = writable_paths(&policy.rules.write, preset, top, machine)?;
    let Some(own) = preset.secret_hosts.get(name) else { return Ok(None) };
    // The key may belong to any of the providers that the user has added.
    let providers = preset.base_urls.iter().filter(|url| url.contains('*') && !SecretRules::is_forge_token(name));
    for setting in providers.chain(own) {
        let unknown = |reason: &str| {
            error!(InvalidInput, "cannot take the host of the secret {name} from {setting}: {reason}")
                .hint(format!("write {name}@HOST"))
        };
        let url = match setting.rsplit_once('#') {
            Some((file, key)) => {
                let file = absolute(file.as_ref(), machine)?;
                match read_key(&file, key, &writable, machine) {
                    None if machine.exists(&file) => {
                        return Err(unknown("the file is invalid, or the run can change it"));
                    }
                    Some(urls) if key.contains('*') && !urls.is_empty() => {
                        return Err(unknown("it may be any provider's"));
                    }
                    urls => urls.unwrap_or_default().pop(),
                }
            }
            None if setting.contains("://") => Some(setting.clone()),
            None => env.get(OsStr::new(setting)).map(|value| value.to_string_lossy().into_owned()),
        };
        let Some(url) = url.filter(|url| !url.is_empty()) else { continue };
        let authority = url.trim().strip_prefix("https://").and_then(|rest| rest.split(['/', '?', '#']).next());
        return canonical_host(authority.unwrap_or_default())
            .map(Some)
            .map_err(|_| unknown("it names no HTTPS server"));
    }
    Ok(None)
}

fn writable_paths(write: &[PathBuf], preset: &Settings, top: &Path, machine: &Machine) -> CodedResult<Vec<PathBuf>> {
    let mut writable = machine.all_canonical(write);
    writable.push(top.to_owned());
    for typed in preset.state.iter().map(Path::new).chain(preset.keep.iter().map(PathBuf::as_path)) {
        writable.extend(machine.canonical(&absolute(typed, machine)?));
    }
    Ok(writable)
}

/// A file that the run could change does not count, since it would choose the hosts of the next run.
fn read_key(path: &Path, key: &str, writable: &[PathBuf], machine: &Machine) -> Option<Vec<String>> {
    let resolved = machine.resolve(path).ok()?;
    let mut steps = resolved.links.iter().map(|(link, _)| link).chain([&resolved.path]);
    if !machine.is_file(path) || steps.any(|step| writable.iter().any(|dir| step.starts_with(dir))) {
        return None;
    }
    let text = nexus::config::input::decode(&machine.host.read(path)?).ok()?;
    let document: Value = match path.extension().and_then(OsStr::to_str) {
        Some("json" | "jsonc") => serde_json::from_str(&strict_json(&text)).ok()?,
        Some("toml") => toml::from_str(&text).ok()?,
        _ => return Some(text.lines().filter_map(|line| value_in_line(line, key)).collect()),
    };
    let mut found = vec![&document];
    for level in key.split('.') {
        for value in std::mem::take(&mut found) {
            match value {
                Value::Object(entries) if level == "*" => found.extend(entries.values()),
                Value::Array(entries) if level == "*" => found.extend(entries),
                _ => found.extend(value.get(level)),
            }
        }
    }
    Some(found.into_iter().filter_map(Value::as_str).map(str::to_owned).collect())
}

fn value_in_line(line: &str, key: &str) -> Option<String> {
    let rest = line.trim_start().trim_start_matches("export ").strip_prefix(key)?;
    let value = rest.trim_start().strip_prefix(['=', ':'])?.split_whitespace().next()?;
    Some(value.trim_matches(['"', '\'']).to_owned())
}

/// Removes comments and trailing commas.
pub(super) fn strict_json(mut rest: &str) -> String {
    let mut json = String::new();
    let mut is_in_string = false;
    loop {
        let mut letters = rest.chars();
        match letters.next() {
            None => return json,
            Some('\\') => json.extend(std::iter::once('\\').chain(letters.next())),
            Some('/') if !is_in_string => {
                let end = if letters.next() == Some('*') { "*/" } else { "\n" };
                letters = letters.as_str().split_once(end).unwrap_or_default().1.chars();
            }
            Some(letter) => {
                is_in_string ^= letter == '"';
                if !is_in_string && matches!(letter, '}' | ']') {
                    json.truncate(json.trim_end().trim_end_matches(',').len());
                }
                json.push(letter);
            }
        }
        rest = letters.as_str();
    }
}

/// Allows the one host and port of a URL. Anything else is left to the program that reads the setting.
fn add_rule(url: &str, rules: &mut ContainmentArgs) {
    let url = url.trim().to_ascii_lowercase();
    let (default_port, rest) = match url.trim_start_matches("sparse+").split_once("://") {
        Some(("https", rest)) => ("443", rest),
        Some(("http", rest)) => ("80", rest),
        _ => return,
    };
    let authority = rest.split(['/', '?', '#']).next().and_then(|part| part.rsplit('@').next()).unwrap_or_default();
    let (host, port) = match authority.rsplit_once(':') {
        Some(parts) if !authority.ends_with(']') => parts,
        _ => (authority, default_port),
    };
    let Ok(port) = port.parse::<NonZeroU16>() else { return };
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    if host == "localhost" || address.is_ok_and(|address| address.is_loopback() || address.is_unspecified()) {
        if !rules.allow_local.contains(&port) && !rules.publish.contains(&port) {
            rules.allow_local.push(port);
        }
    } else if !host.contains('*')
        && let Ok(rule) = format!("{host}:{port}").parse::<HostRule>()
        && !rules.allow_host.contains(&rule)
    {
        rules.allow_host.push(rule);
    }
}
