//! Tests of the encodings, with samples in the form that 0.2.0 writes.

use serde_json::{Value, json};

use crate::agents::Limits;
use crate::api::{Connection, Containment, Event, Launch, NetworkRules, RawPath, Scope, SentRequest};
use crate::namespaces::Rules;

const GIT: &str = "{protect-git";
const CONTAINMENT: &str =
    r#"{containment {"network":{"allow_host":["a.example"],"allow_local":[5432],"publish":[]},"pids":64}"#;
const OF_A_LATER_RELEASE: &str = r#"{containment {"gpus":1}"#;

/// What [`CONTAINMENT`] stands for.
fn containment() -> Containment {
    let network = NetworkRules { allow_host: vec!["a.example".into()], allow_local: vec![5432], publish: Vec::new() };
    Containment { network: Some(network), pids: Some(64), ..Containment::default() }
}

fn stored_scope(read_only: &[&str]) -> Value {
    json!({ "read": [], "write": [], "hide": [], "read_only": read_only })
}

fn stored_limits(given: &[&str], rules: &[&str]) -> Value {
    let rules: Vec<_> = rules.iter().map(|text| json!({ "base": null, "pattern": text, "hides": false })).collect();
    json!({ "given": stored_scope(given), "anchors": [], "rules": rules })
}

fn launch(argv: &[&str]) -> Launch {
    let launch = json!({
        "argv": argv, "env": {}, "mount_point": "/mnt", "subdir": "/", "working_dirs": [], "files": [], "input": "",
        "joins_output": false, "user": "own", "timeout_ms": 1000,
    });
    serde_json::from_value(launch).unwrap()
}

fn event(op: &str, detail: &str) -> Event {
    let event = json!({
        "seq": 1, "node": "00ab", "time_ns": 0, "principal": "agent:a", "generation": 1, "op": op, "detail": detail,
    });
    serde_json::from_value(event).unwrap()
}

#[test]
fn a_released_scope_is_decoded_and_encoded_again() {
    let released =
        json!({ "read": [], "write": ["/app"], "hide": ["**/.env"], "read_only": ["{a,b}.lock", GIT, CONTAINMENT] });
    let decoded: Scope = serde_json::from_value(released.clone()).unwrap();
    assert_eq!(decoded.write, [RawPath("/app".into())]);
    assert_eq!(decoded.hide, ["**/.env"]);
    assert_eq!(decoded.read_only, ["{a,b}.lock"]);
    assert!(decoded.protects_git);
    assert_eq!(decoded.containment, [containment()]);
    assert_eq!(json!(decoded), released);
}

#[test]
fn a_scope_without_limits_has_no_entry_for_them() {
    let scope = Scope { containment: vec![Containment::default()], ..Scope::default() };
    assert_eq!(json!(scope), stored_scope(&[]));
}

#[test]
fn a_released_record_is_decoded_and_encoded_again() {
    let record = stored_limits(&["*.lock", CONTAINMENT], &["*.lock", GIT, CONTAINMENT]);
    let limits: Limits = serde_json::from_value(record.clone()).unwrap();
    assert!(limits.protects_git);
    assert_eq!(limits.containment, [containment()]);
    assert_eq!(json!(limits), record);
}

#[test]
fn given_patterns_have_the_indexes_of_their_rules() {
    let entries = [CONTAINMENT, "a", GIT, "b"];
    let limits: Limits = serde_json::from_value(stored_limits(&entries, &entries)).unwrap();
    assert_eq!(limits.given_patterns, ["a", "b"]);
    assert_eq!(Rules::of(&[&limits]).unwrap().pattern(1), "b");
}

#[test]
fn unreadable_rules_are_kept_and_refused() {
    let too_long = format!("{CONTAINMENT}{}", " ".repeat(64 << 10));
    for entry in [OF_A_LATER_RELEASE, "{containment ", too_long.as_str()] {
        let scope: Scope = serde_json::from_value(stored_scope(&[entry])).unwrap();
        assert_eq!(json!(scope), stored_scope(&[entry]));
        let record = stored_limits(&[entry], &[entry]);
        let limits: Limits = serde_json::from_value(record.clone()).unwrap();
        assert!(Rules::of(&[&limits]).is_err());
        assert_eq!(json!(limits), record);
        assert!(launch(&[entry, "true"]).take_containment().is_err());
    }
}

#[test]
fn only_the_words_before_the_program_are_rules() {
    let plain = launch(&["echo", CONTAINMENT]);
    let mut contained = plain.clone();
    contained.contain(&[containment()]);
    assert_eq!(contained, launch(&[CONTAINMENT, "echo", CONTAINMENT]));
    assert_eq!(contained.take_containment().unwrap(), [containment()]);
    assert_eq!(contained, plain);
}

#[test]
fn released_connections_are_decoded_and_encoded_again() {
    let to = |host: &str, port: Option<u16>| Connection { host: host.into(), port, ..Connection::default() };
    let made = Connection { sent_bytes: 1, received_bytes: 20, ..to("::1", Some(443)) };
    let denied = Connection { denied: Some("not allowed".into()), ..to("a.example", None) };
    let udp = Connection { denied: Some("UDP is not relayed".into()), ..to("192.0.2.1", Some(53)) };
    let failed = Connection { failed: Some("refused, twice".into()), ..to("a.example", Some(80)) };
    for (detail, connection, lacks_rule) in [
        ("to [::1]:443, 1 bytes sent, 20 received", made, false),
        ("denied a.example, not allowed", denied, true),
        ("denied 192.0.2.1:53, UDP is not relayed", udp, false),
        ("failed a.example:80, refused, twice", failed, false),
    ] {
        assert_eq!(connection.to_string(), detail);
        assert_eq!(connection.lacks_rule(), lacks_rule, "{detail}");
        assert_eq!(event("connect", detail).connection(), Some(connection));
        assert_eq!(event("symlink", detail).connection(), None);
    }
}

#[test]
fn a_request_travels_and_is_logged_as_one_sentence() {
    for (detail, path, secrets) in [
        ("GET https://a.example:8443/v1/models with KEY and OTHER", "/v1/models", vec!["KEY".into(), "OTHER".into()]),
        ("GET https://a.example:8443/ with no secret", "/", Vec::new()),
    ] {
        let request = Some(SentRequest { method: "GET".into(), path: path.into(), secrets });
        let connection = Connection { host: "a.example:8443".into(), request, ..Connection::default() };
        let sent = json!({
            "host": detail, "port": null, "sent_bytes": 0, "received_bytes": 0, "denied": null, "failed": null,
        });
        assert_eq!((connection.op(), connection.to_string().as_str()), ("request", detail));
        assert_eq!(json!(connection), sent);
        assert_eq!(serde_json::from_value::<Connection>(sent).unwrap(), connection);
    }
}

#[test]
fn a_denied_name_cannot_pass_for_a_request() {
    let host = "GET https://a.example/ with KEY".into();
    let denied = Connection { host, denied: Some("not allowed".into()), ..Connection::default() };
    assert_eq!(serde_json::from_value::<Connection>(json!(denied)).unwrap(), denied);
}

#[test]
fn a_damaged_detail_is_no_connection() {
    for detail in ["", "denied", "to a.example:80", "to a.example:80, many bytes sent, 1 received"] {
        assert_eq!(event("connect", detail).connection(), None, "{detail}");
    }
}
