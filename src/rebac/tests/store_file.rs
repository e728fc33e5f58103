//! Tests of store files.

use super::assert_fails;
use crate::{Result, TestReport, run_store_file};

const MODEL: &str = "model
  schema 1.1
type user
type group
  relations
    define member: [user]
type doc
  relations
    define viewer: [user, user with quota, group#member]
condition quota(used: int, max: int) {
  used < max
}
";

const TESTS: &str = "tests:
  - name: viewers
    check:
      - users: [user:ann, user:bob]
        objects: [doc:1]
        context: {used: 1}
        assertions: {viewer: true}
";

const TUPLES_YAML: &str = "- {user: 'group:g#member', relation: viewer, object: 'doc:1'}
- {user: 'user:ann', relation: member, object: 'group:g'}
- {user: 'user:bob', relation: viewer, object: 'doc:1', condition: {name: quota, context: {max: 2}}}
";

const TUPLES_JSONL: &str = r#"{"user": "group:g#member", "relation": "viewer", "object": "doc:1"}
{"user": "user:ann", "relation": "member", "object": "group:g"}
{"user": "user:bob", "relation": "viewer", "object": "doc:1", "condition": {"name": "quota", "context": {"max": 2}}}"#;

const TUPLES_CSV: &str = r#"user_type,user_id,user_relation,relation,object_type,object_id,condition_name,condition_context
group,g,member,viewer,doc,1,,
user,ann,,member,group,g
user,bob,,viewer,doc,1,quota,"{""max"": 2}"
"#;

/// Runs a store file next to `model.fga` and the given files.
fn run(store: impl AsRef<[u8]>, files: &[(&str, &str)]) -> Result<TestReport> {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in [("model.fga", MODEL)].iter().chain(files) {
        std::fs::write(folder.path().join(name), text).unwrap();
    }
    let path = folder.path().join("store.fga.yaml");
    std::fs::write(&path, store).unwrap();
    run_store_file(&path)
}

fn run_tuple_file(name: &str, text: &str) -> Result<TestReport> {
    run(format!("model_file: ./model.fga\ntuple_file: {name}\n{TESTS}"), &[(name, text)])
}

fn indented(text: &str) -> String {
    text.lines().map(|line| format!("  {line}\n")).collect()
}

fn passed(passed: usize) -> Result<TestReport> {
    Ok(TestReport { passed, failures: Vec::new() })
}

#[test]
fn each_assertion_counts_once_and_failures_say_what_differs() {
    let store = "name: Documents
model_file: model.fga
tuple_files: [tuples.yaml]
tests:
  - name: own tuples
    description: They end with the test.
    tuples:
      - {user: 'user:cy', relation: viewer, object: 'doc:2'}
    check:
      - {user: 'user:cy', objects: ['doc:1', 'doc:2'], assertions: {viewer: true}}
      - {user: 'user:bob', object: 'doc:1', assertions: {viewer: false, owner: false}}
    list_objects:
      - {user: 'user:cy', type: doc, assertions: {viewer: ['doc:2']}}
      - {user: 'user:ann', type: doc, assertions: {viewer: ['doc:2']}}
  - list_objects:
      - user: user:cy
        type: doc
        assertions:
          viewer:
    list_users:
      - object: doc:1
        user_filter: [{type: user}, {type: group, relation: member}]
        context: {used: 1}
        assertions:
          viewer:
            users: ['user:bob', 'group:g#member', 'user:ann']
";
    let report = run(store, &[("tuples.yaml", TUPLES_YAML)]).unwrap();
    let failures = [
        "check user:cy viewer doc:1: expected true, got false",
        "check user:bob viewer doc:1: cannot evaluate condition \"quota\": parameter \"used\" is missing from the context",
        "check user:bob owner doc:1: type \"doc\" has no relation \"owner\"",
        "list_objects user:ann viewer doc: missing doc:2; unexpected doc:1",
    ];
    assert_eq!(report.failures, failures.map(|failure| format!("test \"own tuples\": {failure}")));
    assert_eq!(report.passed, 4);
}

#[test]
fn tuple_files_have_four_formats() {
    assert_eq!(run_tuple_file("t.yml", TUPLES_YAML), passed(2));
    assert_eq!(run_tuple_file("t.jsonl", TUPLES_JSONL), passed(2));
    assert_eq!(run_tuple_file("t.json", &format!("[{}]", TUPLES_JSONL.replace('\n', ","))), passed(2));
    for separator in [",", ";", "\t", " , "] {
        let text = format!("\u{feff}{TUPLES_CSV},,\n\n").replace(',', separator).replace('\n', "\r\n");
        assert_eq!(run_tuple_file("T.CSV", &text), passed(2), "{text}");
    }
}

#[test]
fn encodings_and_line_ends_do_not_matter() {
    let store = format!("model: |\n{}tuples:\n{TUPLES_YAML}{TESTS}", indented(MODEL));
    let windows = format!("\u{feff}{}", store.replace('\n', "\r\n"));
    assert_eq!(run(&store, &[]), passed(2));
    assert_eq!(run(&windows, &[]), passed(2));
    for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
        assert_eq!(run(windows.encode_utf16().flat_map(to_bytes).collect::<Vec<_>>(), &[]), passed(2));
    }
    assert_fails(run(b"\nname: caf\xe9", &[]), "line 2 is not valid UTF-8");
}

#[test]
fn malformed_store_files_are_errors_with_a_position() {
    let store = format!("model_file: model.fga\n{TESTS}");
    for (from, to, cause, position) in [
        ("check:", "checks:", "unknown field `checks`", "line 4 column 5"),
        ("{viewer: true}", "{viewer: true, viewer: false}", "duplicate key \"viewer\"", "line 8"),
        ("{used: 1}", "{used: 1, used: 2}", "duplicate key \"used\"", "line 7"),
        ("    check:", "    name: again\n    check:", "duplicate field `name`", "line 3"),
        ("true", "maybe", "expected a boolean", "line 8 column 30"),
        ("user:bob", "bob", "invalid user \"bob\"", "line 5 column 27"),
        ("    check:", "\tcheck:", "indent YAML with spaces, not tabs", "line 4"),
        ("objects: [doc:1]", "objects: []", "needs either \"object\" or \"objects\"", "tests[0].check[0]"),
        ("context: {used: 1}", "user: user:cy", "needs either \"user\" or \"users\"", "tests[0].check[0]"),
        ("{viewer: true}", "{}", "the file has no assertions", "store.fga.yaml"),
        ("model_file: model.fga", "", "needs either \"model\" or \"model_file\"", "store.fga.yaml"),
        ("model.fga", "missing.fga", "cannot read the file", "missing.fga"),
        ("model.fga", "fga.mod", "modular models", "fga.mod"),
        ("model_file: model.fga", "model: |\n  model\n    schema 2", "expected schema version", "line 3, column 12"),
        ("tests:", "tuples: [{user: 'a:b', relation: viewer, object: 'doc:1'}]\ntests:", "allows only", "tuples[0]"),
    ] {
        let result = run(store.replace(from, to), &[]);
        assert_fails(result.clone(), cause);
        assert_fails(result, position);
    }
    assert_fails(run(format!("{store}        context: {}", "[".repeat(1 << 20)), &[]), "line 9: brackets are nested");
}

#[test]
fn malformed_tuple_files_are_errors_with_a_position() {
    for (from, to, expected) in [
        ("user_id", "user", "t.csv: line 1: unknown column \"user\""),
        ("user_id,", "", "line 1: the header has no column \"user_id\""),
        ("user,ann", "user,", "line 3: column \"user_id\" is empty"),
        ("user,ann", "\n\nuser,", "line 5: column \"user_id\" is empty"),
        ("1,,", "1,,,x", "line 2: \"x\" is in no column of the header"),
        ("}\"", "}", "line 4: a field has no closing quote"),
        (": 2", "", "line 4: column \"condition_context\" is not a JSON object"),
        (",member,group", ",owner,group", "line 3: invalid tuple"),
        (
            "ann,,member,group,g",
            "bob,,viewer,doc,1",
            "line 4: tuple doc:1#viewer@user:bob with quota was already given",
        ),
    ] {
        assert_fails(run_tuple_file("t.csv", &TUPLES_CSV.replace(from, to)), expected);
    }
    assert_fails(run_tuple_file("t.jsonl", &TUPLES_JSONL.replace("user:ann", "ann")), "at line 2");
    assert_fails(run_tuple_file("t.txt", ""), "must end in .yaml");
}

#[test]
fn the_example_in_the_reference_passes() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/rebac.md");
    let page = std::fs::read_to_string(page).unwrap();
    let block = |start: &str| page.split("```").find_map(|block| block.strip_prefix(start)).unwrap();
    assert_eq!(run(block("yaml\n"), &[("folders.fga", &format!("model{}", block("\nmodel")))]), passed(6));
}
