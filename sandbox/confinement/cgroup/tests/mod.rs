//! Tests against directories that imitate cgroups.

use std::fs;
use std::path::{Path, PathBuf};

use nexus_mountinfo::MountInfo;
use tempfile::TempDir;

use super::hierarchy::Location;
use super::*;

const INIT: Pid = Pid::from_raw(77);

struct Tree(TempDir);

impl Tree {
    fn new() -> Tree {
        let tree = Tree(TempDir::new().unwrap());
        fs::remove_file(tree.add("", "1\n").join("cgroup.type")).unwrap();
        tree
    }

    fn add(&self, path: &str, procs: &str) -> PathBuf {
        let dir = self.0.path().join(path);
        fs::create_dir_all(&dir).unwrap();
        for file in ["cgroup.type", "cgroup.subtree_control", "memory.max", "memory.swap.max", "pids.max", "cpu.max"] {
            fs::write(dir.join(file), "").unwrap();
        }
        fs::write(dir.join("cgroup.controllers"), "cpu memory pids\n").unwrap();
        fs::write(dir.join("cgroup.procs"), procs).unwrap();
        dir
    }

    fn caller_in(&self, path: &str) -> Location {
        Location { mount: self.0.path().into(), dir: self.add(path, "5\n") }
    }
}

fn limits(limits: Limits) -> Vec<Limit> {
    to_cgroup_limits(limits).unwrap()
}

#[test]
fn no_limits_need_no_cgroup() {
    assert!(Cgroup::confine(Pid::from_raw(-1), Limits::default()).unwrap().is_none());
}

#[test]
fn a_limit_of_zero_is_refused() {
    let error = to_cgroup_limits(Limits { pids: Some(0), ..Limits::default() }).unwrap_err();
    assert!(error.to_string().contains("--pids cannot be enforced"), "{error}");
}

#[test]
fn cgroups_are_found_below_the_root_of_their_mount() {
    let hierarchies = Hierarchies {
        memberships: "3:cpuset:/\n2:cpu,cpuacct:/box/a:b\n0::/x\n".into(),
        mounts: MountInfo::parse(
            b"1 0 0:1 / /sys/fs/cgroup/cpuset rw - cgroup cgroup rw,cpuset\n\
            2 0 0:2 /box /sys/fs/cgroup/cpu rw shared:1 - cgroup cgroup rw,cpu,cpuacct\n\
            3 0 0:3 / /copy ro - cgroup2 none rw\n\
            4 0 0:3 / /sys/fs/cgroup/unified rw - cgroup2 none rw\n",
        )
        .mounts,
    };
    assert_eq!(hierarchies.v1(Controller::Cpu).unwrap().dir, Path::new("/sys/fs/cgroup/cpu/a:b"));
    assert_eq!(hierarchies.v1(Controller::Memory), None);
    assert_eq!(hierarchies.v2().unwrap().dir, Path::new("/sys/fs/cgroup/unified/x"));
    assert_eq!(Hierarchies { memberships: "0::/../x\n".into(), ..hierarchies }.v2(), None);
}

#[test]
fn a_parent_has_no_processes_and_is_not_managed_by_systemd() {
    let tree = Tree::new();
    let slice = tree.add("a.slice", "");
    let service = tree.add("a.slice/b.service", "");
    let own = tree.caller_in("a.slice/b.service/main");
    assert_eq!(v2::parents(&own, false).collect::<Vec<_>>(), [&service, &slice, &own.mount]);
    assert_eq!(v2::parents(&own, true).collect::<Vec<_>>(), [&service]);
}

#[test]
fn the_root_of_a_container_is_no_parent_while_it_has_processes() {
    assert_eq!(v2::parents(&Tree::new().caller_in(""), false).count(), 0);
}

#[test]
fn the_limits_of_the_cgroups_that_are_left_carry_over() {
    let tree = Tree::new();
    let own = tree.caller_in("own");
    fs::write(own.dir.join("memory.max"), "4096\n").unwrap();
    fs::write(own.dir.join("pids.max"), "max\n").unwrap();
    fs::write(own.dir.join("cpu.max"), "25000 50000\n").unwrap();
    let limits = limits(Limits { memory_bytes: Some(8192), pids: Some(10), cpu_thousandths: None });
    let group = v2::enter(Group { dir: tree.add("run", "") }, &own.mount, &own, INIT, &limits).unwrap();
    let files = ["memory.max", "memory.swap.max", "pids.max", "cpu.max", "cgroup.procs"];
    let values = files.map(|file| fs::read_to_string(group.dir.join(file)).unwrap());
    assert_eq!(values, ["4096", "0", "11", "50000 100000", "77"]);
}

#[test]
fn a_refusal_names_only_the_flag_that_lacks_a_controller() {
    let tree = Tree::new();
    fs::write(tree.0.path().join("cgroup.controllers"), "cpuset memory pids\n").unwrap();
    let limits = limits(Limits { memory_bytes: Some(1), pids: None, cpu_thousandths: Some(1) });
    let error = v2::require_controllers(tree.0.path(), &limits, "Ask").unwrap_err().to_string();
    assert!(error.contains("--cpus") && !error.contains("--memory"), "{error}");
}

#[test]
fn a_scope_stays_in_the_callers_slice() {
    let at = |path: &str| Location { mount: "/c".into(), dir: Path::new("/c/user.slice/user-1.slice").join(path) };
    assert_eq!(scope::slice(&at("session-1.scope"), true), Some("user-1.slice"));
    assert_eq!(scope::slice(&at("session-1.scope"), false), None);
    assert_eq!(scope::slice(&at("user@1.service/app.slice/a.scope"), true), Some("user-1.slice"));
    assert_eq!(scope::slice(&at("user@1.service/app.slice/a.scope"), false), Some("app.slice"));
}

#[test]
fn a_hit_outlasts_its_cgroup() {
    let tree = Tree::new();
    let group = Group { dir: tree.add("run", "") };
    let events = group.dir.join("memory.events");
    let watch = Watch::new(Controller::Memory, v2::counter(&group, Controller::Memory));
    let cgroup = Cgroup { watches: vec![watch], _groups: vec![group], _scope: None };
    fs::write(&events, "max 9\noom 0\noom_kill 1\n").unwrap();
    assert!(cgroup.hits().is_empty());
    fs::write(&events, "max 9\noom 1\n").unwrap();
    assert_eq!(cgroup.hits(), ["the memory limit"]);
    fs::remove_file(&events).unwrap();
    assert_eq!(cgroup.hits(), ["the memory limit"]);
}

#[test]
fn only_the_cgroups_of_dead_supervisors_are_removed() {
    let parent = TempDir::new().unwrap();
    let dirs = ["nexus-run-2000000000-5", "nexus-run-1-5", "other"].map(|name| parent.path().join(name));
    dirs.iter().for_each(|dir| fs::create_dir(dir).unwrap());
    drop(Group::create(parent.path(), INIT).unwrap());
    assert_eq!(dirs.map(|dir| dir.exists()), [false, true, true]);
    assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 2);
}
