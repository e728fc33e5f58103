//! Tests of the tools on a local volume. The `remote` suite covers the transports, and compares with the reference.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nexus::Fs;
use nexus_kernel::RequestContext;
use nexus_kernel::command::XattrMode;
use nexus_kernel::fs::XattrFlags;
use serde_json::{Value, json};

use crate::scope::Scope;
use crate::tools::{self, MAX_RESULT_BYTES};
use crate::{Control, LogEvent, LogPage, Options, Refusal, Snapshot, Workspace};

/// A daemon with a snapshot of each top directory, a grant on each file named `granted`, and a log of nine events.
struct Fixed;

impl Control for Fixed {
    fn check(&self) -> Result<(), Refusal> {
        Ok(())
    }

    fn has_own_grants(&self, file: &Path) -> Result<bool, String> {
        Ok(file.ends_with("granted"))
    }

    fn snapshots(&self) -> Result<Vec<Snapshot>, String> {
        let of = |name: &str| Snapshot { name: name.to_owned(), dir: Path::new("/").join(name), created_sec: 0 };
        Ok(vec![of("app"), of("app-secret")])
    }

    fn create_snapshot(&self, _: &Path, _: &str) -> Result<(), String> {
        Ok(())
    }

    fn remove_snapshot(&self, _: &str) -> Result<(), String> {
        Ok(())
    }

    fn diff(&self, name: &str, path: &Path, _: bool, _: usize) -> Result<String, String> {
        Ok(format!("{name} {}", path.display()))
    }

    fn restore(&self, _: &str, _: &Path) -> Result<u64, String> {
        Ok(1)
    }

    fn log(&self, after: Option<u64>, _: &[String]) -> Result<LogPage, String> {
        let event = |seq: u64| LogEvent {
            seq,
            time_sec: 0,
            principal: "agent:a".to_owned(),
            operation: "rename".to_owned(),
            path: Some("/app-secret/key".into()),
            target: Some(["/app/x", "/app-secret/y"][seq as usize % 2].into()),
            detail: String::new(),
        };
        let (start, end) = (after.unwrap_or(0) + 1, (after.unwrap_or(0) + 3).min(9));
        Ok(LogPage { events: (start..=end).map(event).collect(), next: Some(end).filter(|end| *end < 9) })
    }
}

/// Serves `/app`, which has the sibling `/app-secret`.
struct Fixture {
    workspace: Workspace,
    fs: Fs,
    _data: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        let data = tempfile::tempdir().unwrap();
        let fs = Fs::open(data.path().join("volume")).unwrap();
        for (dir, file) in [("/app/sub dir", "/app/a"), ("/app-secret", "/app-secret/key")] {
            fs.create_dir_all(dir).unwrap();
            fs.write(file, file).unwrap();
        }
        let options =
            Options { dirs: vec!["/mnt/app".into()], read_only: false, mounts: vec![("/mnt".into(), "/".into())] };
        Fixture { workspace: Workspace::new(fs.clone(), Box::new(Fixed), &options).unwrap(), fs, _data: data }
    }

    fn call_in(&self, scope: &Scope, tool: &str, arguments: Value) -> Result<String, String> {
        let result = tools::result(tools::call(&self.workspace, scope, tool, arguments));
        let text = result["content"][0]["text"].as_str().unwrap_or_default().to_owned();
        if result["isError"] == true { Err(text) } else { Ok(text) }
    }

    fn call(&self, tool: &str, arguments: Value) -> Result<String, String> {
        self.call_in(&self.workspace.scope, tool, arguments)
    }

    fn edit(&self, path: &str, edits: &[(&str, &str)]) -> Result<String, String> {
        let edits: Vec<_> = edits.iter().map(|(old, new)| json!({ "oldText": old, "newText": new })).collect();
        self.call("edit_file", json!({ "path": path, "edits": edits }))
    }

    fn names(&self, dir: &str) -> Vec<String> {
        let entries = self.fs.read_dir(dir).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }
}

#[test]
fn no_tool_leaves_the_allowed_directories() {
    let it = Fixture::new();
    for (target, link) in [("../app-secret", "up"), ("/app-secret/key", "key"), ("/app-secret/new", "dangling")] {
        it.fs.symlink(target, format!("/app/{link}")).unwrap();
    }
    it.fs.symlink("loop", "/app/loop").unwrap();
    let outside = ["/app-secret/key", "/app/../app-secret", "../app-secret/new", "/mnt/app-secret/key", "/", "up/key"];
    let tools = tools::describe(false);
    let with_path = tools.as_array().unwrap().iter().filter(|tool| tool["inputSchema"]["required"][0] == "path");
    for tool in with_path.map(|tool| tool["name"].as_str().unwrap()) {
        for path in outside.into_iter().chain(["up", "up/new/new", "key", "dangling", "dangling/x", "loop", "a\0"]) {
            let result = it.call(tool, json!({ "path": path, "content": "x", "edits": [], "pattern": "**" }));
            assert!(result.is_err(), "{tool} {path}: {result:?}");
        }
    }
    for path in outside {
        for (source, destination) in [(path, "b"), ("a", path)] {
            let error = it.call("move_file", json!({ "source": source, "destination": destination })).unwrap_err();
            assert!(error.starts_with("Access denied"), "{error}");
        }
    }
    assert!(it.call("read_multiple_files", json!({ "paths": ["key"] })).unwrap().contains("Error - Access denied"));
    assert_eq!(it.call("search_files", json!({ "path": ".", "pattern": "**" })).unwrap(), "/app/a\n/app/sub dir");
    assert!(it.call("list_directory_with_sizes", json!({ "path": "." })).unwrap().ends_with("size: 6 B"));
    assert_eq!(it.names("/app-secret"), ["key"]);
    assert_eq!(it.fs.read_to_string("/app-secret/key").unwrap(), "/app-secret/key");
}

#[test]
fn roots_only_narrow() {
    let it = Fixture::new();
    it.fs.symlink("/app-secret", "/app/link").unwrap();
    let narrowed = |root: &str| it.workspace.scope.narrowed(&[root.to_owned()]).unwrap();
    let dirs = |root: &str| narrowed(root).map(|scope| scope.dirs().to_vec());
    assert_eq!(dirs("file:///"), Some(vec![PathBuf::from("/app")]));
    assert_eq!(dirs("file://localhost/mnt/app/sub%20dir/"), Some(vec![PathBuf::from("/app/sub dir")]));
    for outside in ["file:///app-secret", "file:///app/link", "file:///app/%2e%2e/app-secret"] {
        assert_eq!(dirs(outside), Some(Vec::new()), "{outside}");
        assert!(it.call_in(&narrowed(outside).unwrap(), "read_file", json!({ "path": "app/a" })).is_err());
    }
    for foreign in ["file:///home", "file:///app/a", "file://host/app", "https://example/app", "file:///%é"] {
        assert_eq!(dirs(foreign), None, "{foreign}");
    }
}

#[test]
fn a_write_replaces_the_file_atomically_and_keeps_its_attributes() {
    let it = Fixture::new();
    let (files, ctx) = (it.fs.file_system(), RequestContext::new(0, 0));
    let id = || it.fs.metadata("/app/a").unwrap().file_id();
    it.fs.set_permissions("/app/a", Permissions::from_mode(0o751)).unwrap();
    files.setxattr(&ctx, id(), b"user.tag", b"kept", XattrFlags { mode: XattrMode::Set, kill_setgid: false }).unwrap();
    it.fs.symlink("a", "/app/link").unwrap();
    let reader = nexus::File::open(&it.fs, "/app/a").unwrap();
    it.call("write_file", json!({ "path": "link", "content": "new" })).unwrap();
    assert_eq!(std::io::read_to_string(reader).unwrap(), "/app/a");
    assert_eq!(it.fs.read_to_string("/app/a").unwrap(), "new");
    assert_eq!(it.fs.metadata("/app/a").unwrap().mode() & 0o7777, 0o751);
    assert_eq!(files.getxattr(&ctx, id(), b"user.tag").unwrap(), "kept");
    it.call("write_file", json!({ "path": "n".repeat(255), "content": "" })).unwrap();
    it.call("write_file", json!({ "path": "n".repeat(256), "content": "" })).unwrap_err();
    assert_eq!(it.names("/app"), ["a", "link", &"n".repeat(255), "sub dir"]);
}

#[test]
fn a_file_with_grants_or_hard_links_keeps_its_inode() {
    let it = Fixture::new();
    it.fs.write("/app/granted", "a longer text").unwrap();
    it.fs.hard_link("/app/a", "/app/b").unwrap();
    for path in ["/app/granted", "/app/a"] {
        let inode = it.fs.metadata(path).unwrap().ino();
        for content in ["x", "a much longer text", ""] {
            it.call("write_file", json!({ "path": path, "content": content })).unwrap();
            assert_eq!(it.fs.read_to_string(path).unwrap(), content);
            assert_eq!(it.fs.metadata(path).unwrap().ino(), inode);
        }
    }
}

#[test]
fn an_edit_changes_only_what_it_names_or_nothing() {
    let it = Fixture::new();
    it.fs.write("/app/a", "one\r\n  two\r\n").unwrap();
    it.edit("a", &[("one", "1"), ("absent", "")]).unwrap_err();
    it.edit("a", &[("one\n\ttwo", "uno\n\tdos")]).unwrap();
    assert_eq!(it.fs.read_to_string("/app/a").unwrap(), "uno\r\n  dos\r\n");
    it.fs.write("/app/a", b"one\xff").unwrap();
    assert!(it.edit("a", &[("one", "1")]).unwrap_err().contains("not UTF-8"));
    assert_eq!(it.fs.read("/app/a").unwrap(), b"one\xff");
}

#[test]
fn parallel_edits_lose_nothing() {
    let it = &Fixture::new();
    it.fs.write("/app/a", "abcdefgh").unwrap();
    std::thread::scope(|threads| {
        for letter in ('a'..='h').map(String::from) {
            threads.spawn(move || it.edit("a", &[(&letter, &letter.to_uppercase())]).unwrap());
        }
    });
    assert_eq!(it.fs.read_to_string("/app/a").unwrap(), "ABCDEFGH");
}

#[test]
fn a_final_newline_starts_no_further_line() {
    let it = Fixture::new();
    it.fs.write("/app/log", "first\nsecond\nlast\n").unwrap();
    let tail = |count: u32| it.call("read_text_file", json!({ "path": "log", "tail": count })).unwrap();
    assert_eq!([tail(1), tail(2), tail(4)], ["last\n", "second\nlast\n", "first\nsecond\nlast\n"]);
}

#[test]
fn results_are_bounded() {
    let it = Fixture::new();
    it.fs.write("/app/big", format!("first\n{}\nlast", "x".repeat(MAX_RESULT_BYTES))).unwrap();
    it.fs.write("/app/zeros", vec![0; 1 << 20]).unwrap();
    for (tool, advice) in [("read_text_file", "head or tail"), ("read_media_file", "smaller copy")] {
        let refusal = it.call(tool, json!({ "path": "big" })).unwrap_err();
        assert!(refusal.starts_with("File too large") && refusal.contains(advice), "{refusal}");
    }
    assert_eq!(it.call("read_text_file", json!({ "path": "big", "head": 1 })).unwrap(), "first");
    assert_eq!(it.call("read_text_file", json!({ "path": "big", "tail": 1 })).unwrap(), "last");
    it.call("read_text_file", json!({ "path": "big", "tail": 2 })).unwrap_err();
    for arguments in [json!({ "path": "big", "head": 2 }), json!({ "path": "zeros" })] {
        let text = it.call("read_text_file", arguments).unwrap();
        assert!(text.contains("\n[Truncated") && json!(text).to_string().len() < 9 << 19);
    }
    it.fs.create_dir_all(format!("/app/{}", "d/".repeat(102))).unwrap();
    for tool in ["directory_tree", "search_files"] {
        assert!(it.call(tool, json!({ "path": ".", "pattern": "x" })).unwrap_err().contains("levels deep"));
    }
    it.call("search_files", json!({ "path": "sub dir", "pattern": "{".repeat(500) + &"}".repeat(500) })).unwrap_err();
}

#[test]
fn a_read_only_workspace_neither_lists_nor_runs_a_tool_that_makes_changes() {
    let mut it = Fixture::new();
    it.workspace.read_only = true;
    let listed = tools::describe(true);
    for tool in ["write_file", "edit_file", "create_directory", "move_file", "snapshot", "delete_snapshot", "restore"] {
        assert!(listed.as_array().unwrap().iter().all(|other| other["name"] != tool));
        assert!(it.call(tool, json!({})).unwrap_err().contains("read-only"));
    }
    assert_eq!(it.call("read_file", json!({ "path": "a" })).unwrap(), "/app/a");
}

#[test]
fn snapshots_and_the_log_end_at_the_allowed_directories() {
    let it = Fixture::new();
    assert_eq!(it.call("list_snapshots", json!({})).unwrap(), "app\t1970-01-01T00:00:00Z\t/app");
    assert_eq!(it.call("diff", json!({ "name": "app", "path": "gone" })).unwrap(), "app /app/gone");
    it.call("restore", json!({ "name": "app", "path": "../app-secret" })).unwrap_err();
    for tool in ["diff", "restore", "delete_snapshot"] {
        it.call(tool, json!({ "name": "app-secret" })).unwrap_err();
    }
    let first = it.call("log", json!({ "limit": 3 })).unwrap();
    assert!(first.lines().count() == 4 && first.ends_with("after=7") && !first.contains("secret"), "{first}");
    let rest: Value = serde_json::from_str(&it.call("log", json!({ "after": 7 })).unwrap()).unwrap();
    assert_eq!((&rest["seq"], &rest["path"], &rest["target"]), (&json!(8), &Value::Null, &json!("/app/x")));
}
