//! Pins the help and the main outputs, so that a change of wording shows in review, and checks errors in JSON.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::sandbox::Sandbox;

const UPDATE: &str = "UPDATE_REFERENCE";

/// Defines `show`, which prints a command with its output, and `figures`, which also masks numbers and alignment.
const SHOW: &str = r#"
unset COLUMNS
show() {
    status=0
    "$PROGRAM" "$@" >out 2>err || status=$?
    {
        echo "\$ nexus-fuse $*"
        cat out
        sed 's/^/stderr: /' err
        [ $status = 0 ] || echo "exit status $status"
        echo
    } | sed -E "s|$BOX|/box|g; s/[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9:.-]+Z/TIME/g; s/ +\$//"
}
figures() { show "$@" | sed -E 's/[0-9.]+ [KMGT]?i?B/SIZE/g; s/[0-9]+/N/g; s/  +/  /g'; }
"#;

const TOUR: &str = r#"
mkdir b
show mount m --data d
mkdir m/p
printf 'one\ntwo\n' >m/p/a
echo old >m/p/b
figures status m
show service load event-log --mount m
show snapshot create m/p first
figures snapshot ls m/p
show branch create m/p idea --at b
figures branch ls --mount m
printf 'one\n2\n' >b/a
rm b/b
echo new >b/c
show diff idea --mount m
show diff idea --stat --mount m
show merge idea --mount m
show run --agent fixer --write m/p -- rm "$BOX/m/p/c"
figures log --agent fixer --op unlink --mount m
figures undo --agent fixer --mount m
show snapshot create m/p first
show snapshot create m/p/a
show merge nothing --mount m
show status nothing/here
show mount m --data d -o frobnicate
show snapshot rm
show umount m
"#;

/// Compares what a script prints with a file in `expected/`, or rewrites that if [`UPDATE`] is set.
fn check_output(name: &str, script: &str) {
    let ended = Sandbox::new().script(&format!("{SHOW}{script}"));
    assert_eq!(ended.status, 0, "{ended:?}");
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../integration/suites/cli/expected").join(name);
    if std::env::var_os(UPDATE).is_some() {
        fs::write(&path, &ended.out).unwrap();
    }
    let advice = format!("if that is intended, run `{UPDATE}=1 scripts/test check`");
    assert!(ended.out == fs::read_to_string(&path).unwrap(), "{name} has changed; {advice}:\n{}", ended.out);
}

#[test]
#[ignore = "needs root"]
fn the_help_is_as_expected() {
    check_output("help.txt", "show; show --help; show run -h; show mount -h");
}

#[test]
#[ignore = "needs root"]
fn the_main_outputs_are_as_expected() {
    check_output("tour.txt", TOUR);
}

/// Runs a command that fails with `status`, and returns its error in JSON.
fn json_error(sandbox: &Sandbox, words: &[&str], status: i32) -> Value {
    let ended = sandbox.run(&[words, &["--json"]].concat());
    ended.failed(status, &[]);
    assert_eq!(ended.out.lines().count(), 1, "{ended:?}");
    let plain = sandbox.run(words);
    assert_eq!((plain.status, plain.out.as_str()), (status, ""), "{plain:?}");
    // The usage line lists the flags that were given.
    assert_eq!(plain.err.lines().next(), ended.err.lines().next());
    serde_json::from_str::<Value>(&ended.out).unwrap()["error"].clone()
}

#[test]
#[ignore = "needs root"]
fn an_error_in_json_has_its_code_whatever_the_file_is_called() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d"]);
    fs::write(sandbox.at("m/a depends on b"), "").unwrap();
    assert_eq!(
        json_error(&sandbox, &["snapshot", "create", "m/a depends on b"], 1),
        json!({ "code": "invalid_input", "message": "m/a depends on b is not a directory", "hint": null })
    );
    assert_eq!(json_error(&sandbox, &["snapshot", "create", "m/c depends on d"], 1)["code"], "not_found");
    assert_eq!(json_error(&sandbox, &["snapshot", "create", "."], 1)["code"], "not_mounted");
    sandbox.ok(&["snapshot", "create", "m", "first"]);
    assert_eq!(json_error(&sandbox, &["snapshot", "create", "m", "first"], 1)["code"], "already_exists");
    assert_eq!(json_error(&sandbox, &["merge", "nothing", "--mount", "m"], 1)["code"], "not_found");
    // These commands have no JSON result.
    sandbox.ok(&["user", "add", "bob", "--mount", "m", "--json"]);
    assert_eq!(json_error(&sandbox, &["user", "add", "bob", "--mount", "m"], 1)["code"], "already_exists");
    sandbox.ok(&["umount", "m"]);
    assert_eq!(json_error(&sandbox, &["umount", "m"], 1)["code"], "not_mounted");
    let error = json_error(&sandbox, &["scrub", "./d"], 2);
    assert_eq!(error["code"], "not_mounted");
    assert_eq!(error["hint"], "mount it, or run `nexus-fuse fsck --deep`");
}

#[test]
#[ignore = "needs root"]
fn a_usage_error_is_json_too() {
    let error = json_error(&Sandbox::new(), &["status", "--frobnicate"], 2);
    assert_eq!(error["code"], "invalid_input");
    assert_eq!(error["message"], "unexpected argument '--frobnicate' found");
}

#[test]
#[ignore = "needs root"]
fn no_error_follows_a_json_document() {
    let sandbox = Sandbox::new();
    let ended = sandbox.run(&["rebac", "test", "missing.fga.yaml", "--json"]);
    ended.failed(1, &[]);
    assert_eq!(serde_json::from_str::<Value>(&ended.out).unwrap()["failed"], 1);
}
