//! Copies the settings of package managers, without credentials, and under network rules without proxies.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use nexus_client::notice::shell_word;
use nexus_sandbox::{FileCopy, Sandbox};
use nexus_services::secrets::credentials::{Syntax, Unwanted, without, without_credentials};

use super::access::{Access, name_of};
use super::{Tools, Variables, Withheld};

struct Family {
    programs: &'static [&'static str],
    /// Settings in the home directory.
    files: &'static [&'static str],
    /// Variables that are settings themselves.
    variables: &'static [&'static str],
}

const FAMILIES: [Family; 9] = [
    Family {
        programs: &["npm", "npx", "pnpm", "yarn", "bun"],
        files: &[".npmrc", ".yarnrc", ".yarnrc.yml", ".bunfig.toml", ".config/pnpm/rc", ".config/pnpm/config.yaml"],
        variables: &["NPM_CONFIG_REGISTRY", "npm_config_registry", "NPM_CONFIG_IGNORE_SCRIPTS"],
    },
    Family {
        programs: &["pip", "pip3", "uv", "uvx", "poetry", "pdm"],
        files: &[
            ".config/pip/pip.conf",
            ".pip/pip.conf",
            ".config/uv/uv.toml",
            ".config/uv/.python-version",
            ".config/pypoetry/config.toml",
            ".config/pdm/config.toml",
        ],
        variables: &["PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "UV_INDEX", "UV_INDEX_URL", "UV_DEFAULT_INDEX"],
    },
    Family {
        programs: &["conda", "mamba", "micromamba"],
        files: &[".condarc", ".mambarc", ".config/conda/.condarc"],
        variables: &["CONDA_DEFAULT_ENV", "CONDA_SHLVL"],
    },
    Family { programs: &["cargo"], files: &[".cargo/config.toml", ".cargo/config"], variables: &[] },
    Family {
        programs: &["go"],
        files: &[".config/go/env"],
        variables: &["GOPROXY", "GOPRIVATE", "GONOPROXY", "GONOSUMDB", "GOTOOLCHAIN"],
    },
    Family {
        programs: &["mvn", "mvnw", "gradle", "gradlew"],
        files: &[".m2/settings.xml", ".m2/toolchains.xml", ".gradle/gradle.properties"],
        variables: &[],
    },
    Family { programs: &["gem", "bundle"], files: &[".gemrc", ".bundle/config"], variables: &[] },
    Family { programs: &["dotnet"], files: &[".nuget/NuGet/NuGet.Config"], variables: &[] },
    Family { programs: &["mise", "asdf"], files: &[MISE, ".tool-versions", ".asdfrc"], variables: &[] },
];
const MISE: &str = ".config/mise/config.toml";
/// Variables that relocate a file or folder of the home directory.
const RELOCATIONS: [(&str, &str); 8] = [
    ("NPM_CONFIG_USERCONFIG", ".npmrc"),
    ("npm_config_userconfig", ".npmrc"),
    ("PIP_CONFIG_FILE", ".config/pip/pip.conf"),
    ("UV_CONFIG_FILE", ".config/uv/uv.toml"),
    ("CONDARC", ".condarc"),
    ("CARGO_HOME", ".cargo"),
    ("GOENV", ".config/go/env"),
    ("GRADLE_USER_HOME", ".gradle"),
];
const NETRC_PROGRAMS: [&str; 5] = ["git", "pip", "uv", "go", "curl"];

pub(super) fn add(access: &Access<'_>, env: &mut Variables, baseline: &mut Sandbox, tools: &mut Tools) {
    for family in &FAMILIES {
        for name in family.files {
            let source = source_of(name, access);
            // The default profile shows or hides Cargo's settings whole.
            baseline.hide.retain(|path| *path != source);
            baseline.read_if_present.retain(|path| *path != source);
            add_file(name, &source, family, access, tools);
        }
        for name in family.variables {
            let Some(value) = access.machine.variable(name).and_then(|value| value.to_str()) else { continue };
            if env.contains_key(OsStr::new(name)) {
                continue;
            }
            let clean = without_credentials("env", value);
            if clean.is_some() {
                let flag = format!("--env {name}");
                tools.withheld.push(Withheld { flag, hosts: hosts(value), programs: family.programs, is_store: false });
            }
            env.insert(name.into(), clean.as_deref().unwrap_or(value).into());
        }
    }
    let netrc = access.home.join(".netrc");
    if let Some(text) = access.text(&netrc)
        && !access.is_given(&netrc)
    {
        let entries = text.split("machine").skip(1);
        let hosts = entries.filter_map(|entry| entry.split_whitespace().next()).map(str::to_owned).collect();
        tools.withheld.push(Withheld { flag: read_flag(&netrc), hosts, programs: &NETRC_PROGRAMS, is_store: true });
    }
}

fn source_of(name: &str, access: &Access<'_>) -> PathBuf {
    for (variable, default) in RELOCATIONS {
        if let Ok(rest) = Path::new(name).strip_prefix(default)
            && let Some(path) = access.machine.path_variable(variable)
        {
            return path.iter().chain(rest).collect();
        }
    }
    access.relocated(&access.home.join(name))
}

fn add_file(name: &str, source: &Path, family: &Family, access: &Access<'_>, tools: &mut Tools) {
    let default = access.home.join(name);
    if !access.machine.is_file(source) || access.is_hidden(source) {
        return;
    }
    let is_given = access.is_given(source);
    if is_given && source == default {
        // It may be a link to the given path.
        tools.additions.read_if_present.push(default);
        return;
    }
    let Some(mut text) = access.text(source) else {
        let source = source.display();
        tools.warnings.push(format!("{source} is left out: it cannot be read, or leads through a link in a project"));
        return;
    };
    if !is_given {
        let syntax = if name.starts_with(".cargo") { Syntax::Toml } else { Syntax::of(name_of(&default)) };
        text = filtered(source, syntax, text, family.programs, access, tools);
        if name == MISE {
            text = without_variables(&text);
        }
    }
    add_certificates(source, &text, access, tools);
    // The command may or may not get the variable that relocates the file.
    let mut places = vec![default, source.to_owned()];
    places.dedup();
    for path in places.into_iter().filter(|path| !access.is_given(path)) {
        tools.additions.copies.push(FileCopy { path, content: text.clone().into_bytes() });
    }
}

/// mise's table `env` is withheld like the variables of the user's shell.
fn without_variables(text: &str) -> String {
    let Ok(mut table) = text.parse::<toml::Table>() else { return String::new() };
    if table.remove("env").is_some() { table.to_string() } else { text.to_owned() }
}

/// Shows the certificates that settings name, as npm's `cafile` does.
fn add_certificates(source: &Path, text: &str, access: &Access<'_>, tools: &mut Tools) {
    if access.is_writable(&access.machine.canonical_or_same(source)) {
        return;
    }
    for word in text.split(|c: char| c.is_whitespace() || "=\"'".contains(c)).filter(|word| !word.starts_with("//")) {
        let path = PathBuf::from(access.machine.expand_pattern(word).unwrap_or_else(|| word.to_owned()));
        if access.showable(&path).is_some()
            && access.text(&path).is_some_and(|pem| pem.contains("-BEGIN CERTIFICATE-") && !pem.contains("PRIVATE KEY"))
        {
            tools.additions.read_if_present.push(path);
        }
    }
}

/// Replaces a file that is shown anyway, if anything has to be removed from it.
pub(super) fn filter_in_place(path: &Path, access: &Access<'_>, tools: &mut Tools) {
    let Some(text) = access.text(path) else { return };
    if access.is_given(path) {
        return;
    }
    let clean = filtered(path, Syntax::of(name_of(path)), text.clone(), &[], access, tools);
    if clean != text {
        tools.additions.copies.push(FileCopy { path: path.to_owned(), content: clean.into_bytes() });
    }
}

/// Filters the text of `source`, and records the credentials that the run lacks.
pub(super) fn filtered(
    source: &Path,
    syntax: Syntax,
    mut text: String,
    programs: &'static [&'static str],
    access: &Access<'_>,
    tools: &mut Tools,
) -> String {
    // Proxies go first, because the run does not miss their logins.
    if access.has_network_rules {
        text = without(Unwanted::Proxies, syntax, &text).unwrap_or(text);
    }
    for line in text.lines() {
        if let Some((name, _)) = line.split_once("${").and_then(|(_, rest)| rest.split_once('}'))
            && access.machine.variable(name).is_some()
            && !programs.is_empty()
        {
            let flag = format!("--env {}", shell_word(name));
            tools.withheld.push(Withheld { flag, hosts: hosts(line), programs, is_store: false });
        }
    }
    let Some(clean) = without(Unwanted::Credentials, syntax, &text) else { return text };
    let mut named = Vec::new();
    for line in text.lines().filter(|line| !clean.contains(line)) {
        // A credential without a host of its own may be for any host of its file.
        named.extend(hosts(if line.contains("//") { line } else { &clean }));
    }
    tools.withheld.push(Withheld { flag: read_flag(source), hosts: named, programs, is_store: false });
    clean
}

pub(super) fn read_flag(path: &Path) -> String {
    format!("--read {}", shell_word(path))
}

/// The hosts of the URLs in a text.
pub(super) fn hosts(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for url in text.split("//").skip(1) {
        let authority = url.split(|c: char| c == '/' || c.is_whitespace()).next().unwrap_or_default();
        let host = authority.rsplit('@').next().unwrap_or_default();
        found.extend(host.split(|c: char| !c.is_alphanumeric() && !".-".contains(c)).next().map(str::to_lowercase));
    }
    found
}
