//! Has the automounter mount what a command may need, before its sandbox is built.
//!
//! No later mount of the host reaches a sandbox: it would arrive writable, and with nothing in it hidden.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nexus_kernel::util::text::printable;
use nexus_mount::mounting::table::{self, Entry};
use nexus_sandbox::Sandbox;

/// How long a run waits for servers that may be unreachable.
const TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The most mounts that one run asks for.
const MAX_REQUESTS: usize = 32;
const MAX_NAMED: usize = 5;
/// Automounts here are the system's own, or the sandbox covers them.
const UNUSED_DIRS: [&str; 7] = ["/boot", "/efi", "/dev", "/proc", "/run", "/sys", "/tmp"];

/// Asks for the mounts. Returns whether any has appeared, which outdates the plan.
pub(super) fn mount_for(sandbox: &Sandbox) -> bool {
    let wanted = Automounts::read().wanted(sandbox);
    if wanted.is_empty() {
        return false;
    }
    // Unlike a thread, a process that waits for a dead server can be ended.
    let mut children = Vec::new();
    for dir in &wanted {
        let mut enter = Command::new("/bin/sh");
        enter.args(["-c", "cd \"$0\""]).arg(dir).env_clear();
        children.extend(enter.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn());
    }
    let deadline = Instant::now() + TIMEOUT;
    for mut child in children {
        while matches!(child.try_wait(), Ok(None)) && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
        let _ = child.kill();
        let _ = child.wait();
    }
    let now = Automounts::read();
    wanted.iter().any(|dir| now.mounted.contains(dir))
}

/// Names the automounts that the command may miss.
pub(super) fn warning(sandbox: &Sandbox) -> Option<String> {
    let missing = Automounts::read().missing(sandbox);
    if missing.is_empty() {
        return None;
    }
    let mut names: Vec<_> = missing.iter().take(MAX_NAMED).map(|dir| printable(dir).to_string()).collect();
    if missing.len() > MAX_NAMED {
        names.push("...".to_owned());
    }
    Some(format!(
        "the command cannot use what is not mounted yet at {}: --read PATH has it mounted before the start",
        names.join(", ")
    ))
}

#[derive(Default)]
struct Automounts {
    /// Directories on which a file system is mounted on demand.
    points: Vec<PathBuf>,
    /// Directories whose entries are mounted on demand. Their names need not be listed.
    maps: Vec<PathBuf>,
    mounted: BTreeSet<PathBuf>,
}

impl Automounts {
    fn read() -> Automounts {
        let mut all = Automounts::default();
        for Entry { target, fs_type, super_options, .. } in table::mounts().unwrap_or_default() {
            if fs_type != "autofs" {
                all.mounted.insert(target);
            } else if super_options.split(',').any(|option| option == "indirect") {
                all.maps.push(target);
            } else {
                all.points.push(target);
            }
        }
        all
    }

    /// The mount points to ask for: first those on the paths that the run names, then the others that it would see.
    fn wanted(&self, sandbox: &Sandbox) -> Vec<PathBuf> {
        let mut named: Vec<_> =
            sandbox.command.iter().chain(sandbox.env.values()).flat_map(std::env::split_paths).collect();
        named.extend(sandbox.read.iter().chain(&sandbox.write).chain(&sandbox.read_if_present).cloned());
        let is_automount = |dir: &&Path| {
            self.points.iter().any(|point| point == dir) || self.maps.iter().any(|map| dir.parent() == Some(map))
        };
        let on_named = named.iter().flat_map(|path| path.ancestors()).filter(is_automount);
        let visible = self.points.iter().map(PathBuf::as_path).filter(|dir| is_of_use(dir, sandbox));
        let mut wanted = Vec::new();
        for dir in on_named.chain(visible).map(Path::to_owned) {
            if wanted.len() < MAX_REQUESTS && !self.mounted.contains(&dir) && !wanted.contains(&dir) {
                wanted.push(dir);
            }
        }
        wanted
    }

    fn missing(&self, sandbox: &Sandbox) -> Vec<PathBuf> {
        let all = self.points.iter().chain(&self.maps);
        all.filter(|dir| !self.mounted.contains(*dir) && is_of_use(dir, sandbox)).cloned().collect()
    }
}

/// Whether the command sees an automount, and it has something other than home directories.
fn is_of_use(dir: &Path, sandbox: &Sandbox) -> bool {
    if sandbox.hide.iter().any(|hidden| dir.starts_with(hidden)) {
        return false;
    }
    if sandbox.read.iter().chain(&sandbox.write).any(|given| dir.starts_with(given)) {
        return true;
    }
    !UNUSED_DIRS.iter().any(|unused| dir.starts_with(unused))
        && !sandbox.homes.iter().any(|home| dir.starts_with(home) || home.parent() == Some(dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(words: &str) -> Vec<PathBuf> {
        words.split(' ').map(PathBuf::from).collect()
    }

    #[test]
    fn visible_and_named_automounts_are_asked_for_and_the_rest_is_warned_of() {
        let mut automounts = Automounts {
            points: paths("/efi /proc/sys/fs/binfmt_misc /tools /data /secret /home/ann/nas"),
            maps: paths("/home /net"),
            mounted: paths("/data /home/ann").into_iter().collect(),
        };
        let sandbox = Sandbox {
            env: [("PATH".into(), "/usr/bin:/net/go/bin:/net/go/sbin".into())].into(),
            read: paths("/net/docs"),
            homes: paths("/home/ann"),
            hide: paths("/secret"),
            ..Sandbox::default()
        };
        assert_eq!(automounts.wanted(&sandbox), paths("/net/go /net/docs /tools"));
        assert_eq!(automounts.missing(&sandbox), paths("/tools /net"));
        automounts.mounted.insert("/tools".into());
        assert_eq!(automounts.missing(&sandbox), paths("/net"));
    }
}
