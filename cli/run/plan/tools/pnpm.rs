//! Gives pnpm a store of the project's own, at the path of the owner's.
//!
//! pnpm records the path of its store in `node_modules`, and refuses to work with another. Unless a setting names it, it
//! is in the home directory, or else as high as it can be on the project's file system.

use std::path::{Path, PathBuf};

use nexus_control::PrivateFolder;
use nexus_sandbox::{Bind, FileCopy};

use super::Tools;
use super::access::Access;
use crate::creation::Creation;

/// The files that pnpm's versions read, each with how its setting for the store starts.
const SETTINGS: [(&str, &str); 2] = [(".config/pnpm/rc", "store-dir="), (".config/pnpm/config.yaml", "storeDir: ")];

/// This comes after the user's settings have been copied.
pub(super) fn add(access: &Access<'_>, tools: &mut Tools) {
    if access.machine.find_program("pnpm".as_ref()).is_none() {
        return;
    }
    let Some(store) = configured_store(access).or_else(|| default_store(access, tools)) else { return };
    let additions = &mut tools.additions;
    for (name, key) in SETTINGS {
        let path = access.home.join(name);
        if access.is_given(&path) {
            continue;
        }
        let mut text = String::new();
        for copy in additions.copies.extract_if(.., |copy| copy.path == path) {
            for line in String::from_utf8_lossy(&copy.content).lines().filter(|line| !line.starts_with(key)) {
                text += &format!("{line}\n");
            }
        }
        text += &format!("{key}{}\n", serde_json::json!(store.to_string_lossy()));
        additions.copies.push(FileCopy { path, content: text.into_bytes() });
    }
    if !access.is_given(&store) {
        let source = access.cache_of(&access.project).join(PrivateFolder::key(&store));
        additions.creations.push(Creation::dir(source.clone()).private());
        additions.binds.push(Bind { source, target: store });
    }
}

fn configured_store(access: &Access<'_>) -> Option<PathBuf> {
    for (name, key) in [(".npmrc", "store-dir=")].into_iter().chain(SETTINGS) {
        let text = access.text(&access.relocated(&access.home.join(name))).unwrap_or_default();
        if let Some(value) = text.lines().find_map(|line| line.strip_prefix(key)) {
            let store = access.machine.host.expand(value.trim().trim_matches(['"', '\'']).as_ref()).ok()?;
            let is_usable = store.is_absolute() && !access.is_shared(&store) && !store.starts_with(access.site.top());
            return is_usable.then_some(store);
        }
    }
    None
}

fn default_store(access: &Access<'_>, tools: &mut Tools) -> Option<PathBuf> {
    let Access { machine, site, home, .. } = access;
    // A run in a volume need not have a project.
    let project = match &machine.current_dir {
        Some(here) if site.project().is_none() && here.starts_with(&access.project) => here,
        _ => &access.project,
    };
    let device = |path: &Path| machine.host.stat(path).map(|stat| stat.device);
    if device(project) == device(home) {
        let default = access.relocated(&home.join(".local/share/pnpm"));
        return Some(machine.path_variable("PNPM_HOME").unwrap_or(default).join("store"));
    }
    let is_usable = |dir: &&Path| device(dir) == device(project) && machine.host.may_write(dir);
    let store = project.ancestors().filter(is_usable).last().unwrap_or(project).join(".pnpm-store");
    if !machine.exists(&project.join("package.json")) || store.starts_with(project) || machine.is_file(&store) {
        return None;
    }
    tools.additions.creations.push(Creation::dir(store.clone()).optional());
    if store.starts_with(access.site.top()) {
        tools.mount_point_in_view = Some(store.clone());
    }
    Some(store)
}
