//! Shows the user's installations, copy-on-write where the user can change them, and without their credentials.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use nexus_control::PrivateFolder;
use nexus_errors::CodedResult;
use nexus_sandbox::{FileCopy, Overlay};
use rustix::fs::FileType;

use super::access::{Access, is_in, name_of};
use super::installations::{COLLECTIONS, Installations, MAX_ENTRIES, PREFIX_VARIABLES, TREE_VARIABLES, is_environment};
use super::second_paths::SecondPaths;
use super::{Tools, Variables, packages};
use crate::creation::Creation;
use crate::plan::paths::{Pattern, classify};
use crate::preset::absolute;

/// The variables that name certificates, which may be in the home directory.
const CERTIFICATE_VARIABLES: [&str; 8] = [
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "NODE_EXTRA_CA_CERTS",
    "REQUESTS_CA_BUNDLE",
    "CURL_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "CARGO_HTTP_CAINFO",
    "PIP_CERT",
];
/// The directories of an installation in which users put settings.
const SETTINGS_DIRS: [&str; 6] = ["etc", "conf", "config", "conda", "activate.d", "condarc.d"];
const SETTINGS_FILES: [&str; 10] = [
    "npmrc",
    "yarnrc",
    "condarc",
    "mambarc",
    "gemrc",
    "pip.conf",
    "uv.toml",
    "uv-receipt.toml",
    "settings.xml",
    "gradle.properties",
];
/// Where users export an environment's variables.
const ACTIVATION_FILES: [&str; 3] = ["bin/activate", "bin/postactivate", "etc/conda/activate.d/env_vars.sh"];
const SECRET_STEMS: [&str; 7] = ["credentials", "token", "tokens", "secrets", "auth", "netrc", "pypirc"];
const DATA_EXTENSIONS: [&str; 7] = ["", "json", "toml", "yml", "yaml", "txt", "ini"];
/// Libraries have files with any name, and are too large to search.
const CODE_DIRS: [&str; 9] = ["bin", "lib", "lib64", "include", "share", "src", "node_modules", "gems", "pkgs"];

pub(super) fn add(
    access: &Access<'_>,
    found: &Installations,
    second_paths: &SecondPaths,
    env: &mut Variables,
    tools: &mut Tools,
) -> CodedResult<()> {
    let machine = access.machine;
    let shown = &mut tools.additions.read_if_present;
    shown.extend(found.paths.iter().cloned().chain(machine.program.clone()));
    let certificates = CERTIFICATE_VARIABLES.iter().filter_map(|name| env.get(OsStr::new(name))).map(PathBuf::from);
    shown.extend(certificates.filter(|path| access.showable(path).is_some()));
    tools.read_only = read_only_paths(access)?;
    for dir in found.trees.iter().filter(|dir| !access.is_given(dir)) {
        let is_inner = tools.overlays.last().is_some_and(|outer| dir.starts_with(&outer.dir));
        let is_personal = second_paths.is_private(dir, access) || is_environment(dir, access);
        let is_own = is_personal && is_own(dir, access);
        if is_own && !is_inner && !is_in(dir, &tools.read_only) {
            add_overlay(dir, access, tools);
        }
        if is_personal {
            remove_credentials(dir, usize::from(!CODE_DIRS.contains(&name_of(dir))), access, tools);
        }
    }
    for prefix in found.prefixes.iter().filter(|prefix| found.contains(&prefix.join("bin"))) {
        filter_activation(prefix, access, tools);
    }
    if !tools.overlays.is_empty() {
        tools.additions.creations.push(Creation::dir(tools.layers.clone()).private());
    }
    for (name, value) in &machine.env {
        if name.to_str().is_some_and(|name| selects_toolchain(name, value, found, access)) {
            env.entry(name.clone()).or_insert_with(|| value.clone());
        }
    }
    Ok(())
}

/// Whether the user installs packages in a directory. Root may write anywhere.
fn is_own(dir: &Path, access: &Access<'_>) -> bool {
    let owner = |path: &Path| access.machine.host.stat(path).map(|stat| stat.uid);
    access.machine.host.may_write(dir) && (dir.starts_with(&access.real_home) || owner(dir) == owner(&access.home))
}

fn add_overlay(dir: &Path, access: &Access<'_>, tools: &mut Tools) {
    if access.site.top().starts_with(dir) {
        return;
    }
    if access.machine.mount_points.iter().any(|point| point != dir && point.starts_with(dir)) {
        tools.warnings.push(format!("the toolchain {} is read-only, because it has a mount point", dir.display()));
        return;
    }
    // The start replaces the number if another run is using these layers.
    let layer = tools.layers.join("1").join(PrivateFolder::key(dir));
    tools.overlays.push(Overlay { dir: dir.to_owned(), layer });
}

/// What a flag or the preset's `install` names, and the preset's own program, so that an agent does not update itself.
fn read_only_paths(access: &Access<'_>) -> CodedResult<Vec<PathBuf>> {
    let machine = access.machine;
    let mut paths = access.given.clone();
    for typed in &access.settings.install {
        paths.extend(machine.canonical(&absolute(typed, machine)?));
    }
    for pattern in &access.policy.rules.read_only {
        if let Pattern::Host(path) = classify(pattern, access.site.top(), machine)? {
            paths.extend(machine.canonical(&path));
        }
    }
    if let Some(program) = access.settings.command.first().and_then(|name| machine.find_program(name.as_ref())) {
        let real = machine.canonical_or_same(&program);
        let package = real.ancestors().filter(|dir| dir.with_file_name("").ends_with("node_modules")).last();
        paths.push(package.unwrap_or(&real).to_owned());
    }
    Ok(paths)
}

/// Searches a directory, `levels` below it, and the settings and further installations that it finds there.
fn remove_credentials(dir: &Path, levels: usize, access: &Access<'_>, tools: &mut Tools) {
    let machine = access.machine;
    let levels = if COLLECTIONS.contains(&name_of(dir)) && levels > 0 { 2 } else { levels };
    for entry in machine.host.list(dir, MAX_ENTRIES) {
        let path = &entry.path;
        let name = name_of(path);
        if name == "pyvenv.cfg" || name == "conda-meta" {
            filter_activation(dir, access, tools);
        } else if entry.kind == FileType::Directory && !CODE_DIRS.contains(&name) {
            if name == ".git" {
                packages::filter_in_place(&path.join("config"), access, tools);
            } else if SETTINGS_DIRS.contains(&name) {
                remove_credentials(path, 0, access, tools);
            } else if levels > 0 {
                remove_credentials(path, if COLLECTIONS.contains(&name) { 1 } else { levels - 1 }, access, tools);
            }
        } else if entry.kind == FileType::RegularFile {
            if SETTINGS_FILES.contains(&name.trim_start_matches('.')) {
                packages::filter_in_place(path, access, tools);
            } else if is_secret_file(path, access) && !access.is_given(path) {
                tools.additions.hide.push(entry.path);
            }
        }
    }
}

fn is_secret_file(path: &Path, access: &Access<'_>) -> bool {
    let name = name_of(path);
    let bare = name.trim_start_matches('.');
    let (stem, extension) = bare.split_once('.').unwrap_or((bare, ""));
    let word = stem.rsplit(['-', '_']).next().unwrap_or(stem);
    if name == ".env" || name.starts_with(".env.") {
        return true;
    }
    SECRET_STEMS.contains(&word)
        && DATA_EXTENSIONS.contains(&extension)
        && (name != stem || access.machine.host.stat(path).is_some_and(|stat| stat.mode & 0o111 == 0))
}

fn filter_activation(environment: &Path, access: &Access<'_>, tools: &mut Tools) {
    for name in ACTIVATION_FILES {
        packages::filter_in_place(&environment.join(name), access, tools);
    }
    // It holds only the variables of `conda env config vars`.
    let path = environment.join("conda-meta/state");
    if access.follow(&path).is_some() && !access.is_given(&path) {
        tools.additions.copies.push(FileCopy { path, content: b"{}".to_vec() });
    }
}

/// Whether a variable says where a shown toolchain is, or which version a version manager should use.
fn selects_toolchain(name: &str, value: &OsStr, found: &Installations, access: &Access<'_>) -> bool {
    if name.ends_with("_VERSION") {
        let manager = name.split('_').next().unwrap_or_default().to_ascii_lowercase();
        return found.prefixes.iter().any(|prefix| name_of(prefix).trim_start_matches('.') == manager);
    }
    let is_location = PREFIX_VARIABLES.iter().chain(&["PATH", "_EXE", "BIN"]).any(|end| name.ends_with(end));
    let is_shown = |path: PathBuf| {
        let Some(real) = access.showable(&path) else { return false };
        // Outside the home directory the rest of a prefix is read-only, and Go could not download into its `GOPATH`.
        let is_usable = real.starts_with(&access.real_home) || !name.ends_with("PATH");
        found.contains(&real) || is_usable && found.trees.iter().any(|tree| tree.starts_with(&real))
    };
    (is_location || TREE_VARIABLES.contains(&name)) && std::env::split_paths(value).any(is_shown)
}
