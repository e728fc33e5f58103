//! The authorization model, and bad input to the commands of the services.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;
use rustix::io::Errno;
use serde_json::{Value, json};

use super::fixture::{Volume, refuses};

/// The built-in model, with grants that expire and users who are blocked.
const EXTENDED: &str = "\
model
  schema 1.1
type user
type group
  relations
    define member: [user, group#member]
type file
  relations
    define parent: [file]
    define owner: [user, group#member] or owner from parent
    define editor: [user, user:*, group#member] or editor from parent
    define viewer: [user, user:*, group#member, user with unexpired] or viewer from parent
    define blocked: [user] or blocked from parent
    define can_share: owner but not blocked
    define can_write: (editor or owner) but not blocked
    define can_read: (viewer or editor or owner) but not blocked
condition unexpired(current_time: timestamp, expires: timestamp) {
  current_time < expires
}
";

const STORE_FILE: &str = "\
model_file: model.fga
tuples:
  - {user: 'user:bob', relation: editor, object: 'file:dir'}
  - {user: 'file:dir', relation: parent, object: 'file:note'}
tests:
  - name: inheritance
    check:
      - {user: 'user:bob', object: 'file:note', assertions: {can_write: true, can_share: false}}
";

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("views follow a model with an exclusion and a condition", extended),
        Case::new("bad input is refused with its position or cause", bad_input),
        Case::new("unusual file names stay text", unusual_names),
        Case::new("rebac test runs a store file without a volume", store_file),
    ]
}

/// Writes a model to a file, and returns the command that sets it.
fn set_model(volume: &Volume, text: &str) -> Check<String> {
    let file = volume.outside("model.fga");
    fs::write(&file, text)?;
    Ok(format!("rebac model --set {}", file.display()))
}

fn extended(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&["team/file", "team/hr/file", "past/file", "future/file", "brief/file"])?;
    volume.all(&["user add bob", "grant bob editor team", &set_model(&volume, EXTENDED)?])?;
    let bob = volume.view("bob")?;
    bob.shows(&["team/hr/file"])?;
    volume.ok("grant bob blocked team/hr")?;
    bob.hides(&["team/hr/file", "team/hr"])?;
    volume.refuses("why bob read team/hr/file", "denied")?;
    bob.create(&["team/new"])?;

    let until = |dir: &str, when: &str| -> Check {
        let time = Tool::new("date").args(["-u", "+%FT%TZ", "-d", when]).ok()?;
        let context = json!({ "expires": time.trim() });
        volume.ok(&format!("grant bob viewer {dir} --condition unexpired --context {context}")).map(drop)
    };
    until("past", "1 hour ago")?;
    until("future", "1 hour")?;
    until("brief", "4 seconds")?;
    bob.shows(&["brief/file", "future/file"])?;
    bob.hides(&["past/file", "past"])?;
    volume.prints("grants future/file", &["user:bob", "unexpired"])?;
    // No command runs meanwhile, so nothing but the time invalidates the cached answer.
    bob.await_error("brief/file", Errno::NOENT)?;

    volume.ok("rebac model --reset")?;
    bob.shows(&["team/hr/file"])?;
    bob.hides(&["future/file", "past/file"])?;
    volume.finish()
}

fn bad_input(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    volume.root.create(&["dir/file"])?;
    volume.ok("user add bob")?;
    let model = volume.ok("rebac model")?;
    for (text, message) in [
        (EXTENDED.replace("define parent:", "define parent"), "line 9"),
        (EXTENDED.replace("can_share: owner", "can_share: boss"), "line 14"),
        (EXTENDED.replace("can_share", "may_share"), "must define can_share"),
    ] {
        volume.refuses(&set_model(&volume, &text)?, message)?;
    }
    ensure!(volume.ok("rebac model")? == model, "a refused model has replaced the built-in one");

    let view = volume.outside("view");
    for (line, message) in [
        ("grant nobody viewer dir", "no user \"nobody\""),
        ("grant group:nobody viewer dir", "no group \"nobody\""),
        ("grant bob boss dir", "boss"),
        ("grant user:* owner dir", "owner"),
        ("grant bob viewer missing", "missing"),
        ("revoke bob dir", "not granted"),
        ("group add staff nobody", "no user \"nobody\""),
        ("why nobody read dir", "nobody"),
        ("user add bob", "already exists"),
        ("user add a'b;--", "invalid"),
        ("agent add helper --for nobody --read dir", "nobody"),
        ("agent add helper --read dir --hide a{b", "position 2"),
        ("agent add helper --read dir --read-only [a", "invalid pattern"),
        ("undo --agent nobody", "nobody"),
        ("log --after 1000000", "beyond the end"),
        (&format!("mount {} --data {} --as nobody", view.display(), volume.mount.data().display()), "nobody"),
    ] {
        volume.refuses(line, message)?;
    }
    for listing in ["agent ls", "group ls", "grants dir"] {
        ensure!(volume.json(listing)? == json!([]), "a refused command has added to `{listing}`");
    }
    volume.finish()
}

fn unusual_names(lab: &Lab) -> Check {
    const NAMES: [&[u8]; 5] =
        [b"a'; DROP TABLE events; --", b"\"%_\\", b"two\nlines\r", b"\x1b[2J\xc2\x9b\x7f", b"\xff\xfe"];
    let mut volume = Volume::new(lab)?;
    volume.ok("user add bob")?;
    let bob = volume.view("bob")?;
    for bytes in NAMES {
        let name = OsStr::from_bytes(bytes);
        let dir = volume.root.path(name);
        fs::create_dir(&dir)?;
        let with_dir = |line: &str| volume.command(line.split(' ')).arg(&dir).ok();
        let granted = with_dir("grant bob editor")?;
        fs::File::create(bob.path(name).join(name))?;

        let (log, grants) = (with_dir("log --op create --path")?, with_dir("grants")?);
        ensure!(log.lines().count() == 1 && grants.lines().count() == 2, "{name:?}: {log:?}, {grants:?}");
        let object = with_dir("log --json --op create --path")?;
        let shown =
            [granted, log, grants, with_dir("why bob read")?, with_dir("log --summary --path")?, object.clone()];
        for output in shown {
            let is_raw = |found: char| found.is_control() && found != '\n' || found == char::REPLACEMENT_CHARACTER;
            ensure!(!output.contains(is_raw) && !output.contains("\nlines"), "{name:?} is shown as {output:?}");
        }
        let path = dir.join(name);
        let exact = path.to_str().map_or_else(|| json!(path.as_os_str().as_bytes()), Value::from);
        let logged: Value = serde_json::from_str(&object)?;
        ensure!(logged.pointer("/data/path") == Some(&exact), "{name:?} is logged as {object}");
    }
    let log = volume.ok("log")?;
    ensure!(!log.contains(['\x1b', '\r']) && !log.contains("\nlines"), "the log is shown as {log:?}");
    volume.finish()
}

fn store_file(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "rebac")?;
    fs::write(scratch.path().join("model.fga"), EXTENDED)?;
    let test = |text: &str| -> Check<Tool> {
        fs::write(scratch.path().join("store.fga.yaml"), text)?;
        Ok(Tool::new(&lab.binary).args(["rebac", "test", "store.fga.yaml"]).within(scratch.path()))
    };
    let output = test(STORE_FILE)?.ok()?;
    ensure!(output == "2 passed, 0 failed\n", "it prints {output:?}");
    refuses(test(&STORE_FILE.replace("false", "true"))?, "1 passed, 1 failed")?;
    fs::write(scratch.path().join("fga.mod"), "schema: '1.2'\ncontents: [model.fga]\n")?;
    refuses(test(&STORE_FILE.replace("model.fga", "fga.mod"))?, "modular")
}
