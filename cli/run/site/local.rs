//! Chooses between a volume of this machine and a tracked directory, and says what may be tracked.

use std::path::{Path, PathBuf};

use nexus_client::find::{self, Volume, private};
use nexus_client::lookup;
use nexus_control::calls;
use nexus_errors::{CodedError, CodedResult, ErrorCode, error};

use super::answers::registered_scope;
use super::{KERNEL_DIRS, Project, SYSTEM_DIRS, Site};
use crate::machine::Machine;
use crate::policy::Policy;
use crate::rules::{Rules, covers};

/// `mount` is the value of `--mount`.
pub(super) fn choose(
    policy: &Policy,
    mount: Option<&Path>,
    nexus_paths: &[PathBuf],
    machine: &Machine,
) -> CodedResult<Site> {
    let rules = &policy.rules;
    let names_volume = |typed: &&PathBuf| machine.canonical(typed).is_some_and(|path| is_in_own_volume(&path));
    // Such a file is an exception in the current project, and not a place to work in.
    let is_guarded_file = |typed: &PathBuf| {
        machine.is_file(typed)
            && policy.preset_patterns.iter().any(|pattern| covers(pattern, &machine.canonical_or_same(typed)))
    };
    let volume_name = rules
        .write
        .iter()
        .chain(&rules.read)
        .filter(|typed| !is_guarded_file(typed))
        .find(names_volume)
        .map(PathBuf::as_path)
        .or(mount);
    let implies_project = || policy.preset.is_some() || rules.branch.is_some() && !has_registered_paths(rules, machine);
    let typed = match &rules.project {
        Some(typed) => typed.clone(),
        None if volume_name.is_none() && implies_project() => current_dir_as_typed(machine),
        None => return in_volume(rules, None, mount, machine).map_err(suggest_project),
    };
    let project = Project { path: machine.resolve(&typed)?.path, typed };
    if !machine.is_dir(&project.path) {
        return Err(error!(InvalidInput, "the project {} is not a directory", project.path.display()));
    }
    if is_in_own_volume(&project.path) {
        return in_volume(rules, Some(project), mount, machine);
    }
    check_trackable(&project.path, nexus_paths, machine)?;
    if let Some(name) = volume_name {
        let name = name.display();
        return Err(error!(InvalidInput, "a run has a tracked directory or a volume, and {name} names a volume"));
    }
    Ok(Site::Tracked { volume: private::volume()?, project })
}

/// Takes the volume of the first path that is in one, else the one called `name`, else that of the current directory,
/// else the only one.
fn in_volume(rules: &Rules, project: Option<Project>, name: Option<&Path>, machine: &Machine) -> CodedResult<Site> {
    let paths = project.iter().map(|project| &project.path).chain(&rules.write).chain(&rules.read);
    let mut candidates: Vec<_> = paths.map(|path| machine.canonical_or_same(path)).collect();
    // Given as paths, the obvious defaults are not announced. Standard error belongs to the command.
    if name.is_none() {
        candidates.extend(machine.current_dir.clone());
        if let [Volume { mount: Some(only), .. }] = find::mounted()?.as_slice() {
            candidates.push(only.target.clone());
        }
    }
    let volume = lookup::by_paths(name, candidates.iter().map(PathBuf::as_path))?;
    let mut mounts = find::with_bind_mounts()?.into_iter().filter_map(|mounted| mounted.mount);
    let Some(entry) = volume.mount.clone().or_else(|| mounts.find(|entry| find::is_mount_of(&volume, entry))) else {
        return Err(error!(NotMounted, "{} is not mounted", volume.name()).hint("mount it first"));
    };
    Ok(Site::Volume { volume, mount_point: entry.target, source: entry.source, project })
}

fn suggest_project(error: CodedError) -> CodedError {
    if error.code() == ErrorCode::NotMounted && find::mounted().is_ok_and(|all| all.is_empty()) {
        return error
            .reword(|error| format!("{error}. For a directory of the host, give --project DIR or --preset NAME"));
    }
    error
}

/// The current directory by the shell's path to it, which may have symbolic links that scripts rely on.
fn current_dir_as_typed(machine: &Machine) -> PathBuf {
    match machine.path_variable("PWD") {
        Some(path) if machine.canonical(&path) == machine.current_dir => path,
        _ => ".".into(),
    }
}

/// Whether a canonical path is in a volume where this user may start runs. Another's is like any file system.
fn is_in_own_volume(path: &Path) -> bool {
    find::around(path).is_some_and(|volume| match volume.call(calls::private_paths()) {
        Err(error) => error.code() != ErrorCode::PermissionDenied,
        Ok(_) => true,
    })
}

fn has_registered_paths(rules: &Rules, machine: &Machine) -> bool {
    let Some(agent) = &rules.agent else { return false };
    let Ok(site) = in_volume(rules, None, None, machine) else { return false };
    registered_scope(site.volume(), agent).is_some_and(|scope| !scope.write.is_empty())
}

fn check_trackable(project: &Path, nexus_paths: &[PathBuf], machine: &Machine) -> CodedResult<()> {
    let canonical = |path: &Path| {
        let resolved = machine.resolve(path).ok().or_else(|| machine.resolve_parents(path));
        resolved.map_or(path.to_owned(), |resolved| resolved.path)
    };
    let is_in_memory = project.parent().is_some_and(|dir| dir.starts_with("/dev/shm"));
    let mut of_nexus = nexus_paths.iter().map(|path| canonical(path));
    let reason = if SYSTEM_DIRS.iter().any(|dir| canonical(dir.as_ref()) == project) {
        "it is a directory of the system".to_owned()
    } else if KERNEL_DIRS.iter().any(|dir| project.starts_with(dir)) && !is_in_memory {
        "it holds no ordinary files".to_owned()
    } else if machine.home.as_ref().is_some_and(|home| canonical(home).starts_with(project)) {
        "it has your home directory, with your keys and the files that your shell runs".to_owned()
    } else if let Some(path) = of_nexus.find(|path| path.starts_with(project) || project.starts_with(path)) {
        format!("Nexus keeps its own files in {}", path.display())
    } else {
        return Ok(());
    };
    Err(error!(InvalidInput, "cannot track {}: {reason}", project.display())
        .hint("change to a project's directory, or name one with --project"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::testing::machine;

    #[test]
    fn only_ordinary_directories_can_be_tracked() {
        let machine = machine(&["/sbin -> usr/sbin", "/usr/sbin/", "~/.local -> /data/local", "/data/local/"]);
        let check = |dir: &str| check_trackable(dir.as_ref(), &["/home/me/.local/state/nexus".into()], &machine);
        for dir in ["/home/me/app", "/tmp/app", "/dev/shm/app", "/data/local/src"] {
            assert_eq!(check(dir), Ok(()), "{dir}");
        }
        for (dir, reason) in [
            ("/", "of the system"),
            ("/usr/sbin", "of the system"),
            ("/proc/1", "no ordinary files"),
            ("/dev/shm", "no ordinary files"),
            ("/home/me", "your home directory"),
            ("/data", "its own files in /data/local/state/nexus"),
            ("/data/local/state/nexus/default", "its own files"),
        ] {
            assert!(check(dir).unwrap_err().to_string().contains(reason), "{dir}");
        }
    }

    #[test]
    fn the_shells_path_counts_only_while_it_leads_to_the_current_directory() {
        let mut machine = machine(&["/short -> ~/app"]);
        for (variable, expected) in [("/short", "/short"), ("/usr", "."), ("../app", ".")] {
            machine.env.insert("PWD".into(), variable.into());
            assert_eq!(current_dir_as_typed(&machine), Path::new(expected));
        }
    }
}
