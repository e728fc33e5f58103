//! Tests of the log's lines, its summary and its arguments.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use nexus_services::api::{Event, EventPage, RawPath};
use serde_json::{Value, json};

use super::summary::Tally;
use super::{line, parse_since};
use crate::output::Format;

const TEXT: Format = Format { json: false };
const JSON: Format = Format { json: true };

/// Parses `OP [PATH] [TARGET] [DETAIL]`, where paths start with a slash.
fn event(text: &str) -> Event {
    let (op, rest) = text.split_once(' ').unwrap_or((text, ""));
    let (paths, detail): (Vec<_>, Vec<_>) = rest.split(' ').partition(|word| word.starts_with('/'));
    Event {
        seq: 42,
        node: "00ab".to_owned(),
        time_ns: 1_700_000_000_123_456_789,
        principal: "agent:fixer".to_owned(),
        generation: 3,
        op: op.to_owned(),
        path: paths.first().map(|path| RawPath(path.into())),
        target: paths.get(1).map(|path| RawPath(path.into())),
        branch: None,
        detail: detail.join(" "),
    }
}

fn summary(events: impl IntoIterator<Item = Event>) -> Vec<String> {
    let mut tally = Tally::default();
    tally.add(&EventPage { events: events.into_iter().collect(), ..EventPage::default() });
    tally.finish().lines()
}

/// The lists of a summary, on one line.
fn net(events: &str) -> String {
    let lines = summary(events.split("; ").map(event));
    let lists = lines.iter().skip_while(|line| !line.ends_with("):")).filter(|line| !line.is_empty());
    lists.map(|line| line.split(" (").next().unwrap().trim()).collect::<Vec<_>>().join(" ")
}

#[test]
fn temporary_files_leave_no_trace() {
    assert_eq!(net("create /t; write /t; open /t read; unlink /t"), "");
    assert_eq!(net("mkdir /d; create /d/t; rename /d /e; unlink /e/t; rmdir /e"), "");
    assert_eq!(net("create /t; write /t; rename /t /f"), "Created /f");
    assert_eq!(net("rename /a /b; rename /b /a"), "");
}

#[test]
fn a_replaced_file_is_modified() {
    assert_eq!(net("create /t; write /t; rename /t /f replaced"), "Modified /f");
    assert_eq!(net("rename /f /f~; create /f; write /f; unlink /f~"), "Modified /f");
    assert_eq!(net("create /f; create /t; rename /t /f replaced"), "Created /f");
}

#[test]
fn files_are_followed_through_renames() {
    assert_eq!(net("write /d/f; rename /d /e"), "Modified /e/f Renamed /d -> /e");
    assert_eq!(net("rename /d /e; unlink /e/f; open /e/g read"), "Deleted /d/f Renamed /d -> /e Read /d/g");
    assert_eq!(net("rename /a /b; write /b; unlink /b"), "Deleted /a");
    assert_eq!(net("rename /a /b replaced"), "Deleted /b Renamed /a -> /b");
    assert_eq!(net("exchange /a /b"), "Renamed /b -> /a /a -> /b");
    assert_eq!(net("continue /d.x; rename /d /e"), "Modified /d.x Renamed /d -> /e");
}

#[test]
fn reads_and_denials_are_listed_once() {
    assert_eq!(net("open /a read; open /a read; open /w write; denied /s; denied /s"), "Read /a Denied /s");
}

#[test]
fn branches_are_summarised_apart() {
    let lines = summary([event("create /f"), Event { branch: Some("b".to_owned()), ..event("unlink /f") }]);
    assert_eq!(lines[lines.len() - 5..], ["Created (1):", "  /f", "", "Deleted (1):", "  /f [branch b]"]);
}

#[test]
fn a_summary_is_bounded_and_admits_gaps() {
    let removed = (0..1000).map(|n| format!("unlink /data/{n}")).chain(["rmdir /data".to_owned(), "gap".to_owned()]);
    let lines = summary(removed.chain((0..1000).map(|n| format!("write /{n}"))).map(|text| event(&text)));
    assert!(lines.len() < 40, "{lines:?}");
    for expected in [
        "2002 events",
        "events before 2023-11-14T22:13:20Z may be missing: the log has a gap",
        "  agent:fixer  unlink     1000",
        "  /data (and 1000 below it)",
        "  and 980 more (--json lists all)",
    ] {
        assert!(lines.iter().any(|line| line == expected), "{expected}: {lines:?}");
    }
}

#[test]
fn an_event_is_a_cloud_event() {
    let expected = json!({
        "specversion": "1.0",
        "id": "42",
        "source": "/nexus/volumes/00ab",
        "type": "io.nexus.rename",
        "subject": "/a",
        "time": "2023-11-14T22:13:20.123Z",
        "sequence": "00000000000000000042",
        "datacontenttype": "application/json",
        "data": {
            "op": "rename", "principal": "agent:fixer", "generation": 3,
            "path": "/a", "target": "/b", "branch": null, "detail": "",
        },
    });
    let parse = |line: String| serde_json::from_str::<Value>(&line).unwrap();
    assert_eq!(parse(line::event(&event("rename /a /b"), None, JSON)), expected);
    assert_eq!(parse(line::event(&event("rename /a /b replaced"), None, JSON))["data"]["replaced"], true);
    assert_eq!(parse(line::event(&event("admin"), None, JSON)).get("subject"), None);
    assert_eq!(parse(line::missed(7, 2, JSON))["data"], json!({ "after": 7, "events": 2 }));
}

#[test]
fn names_cannot_forge_lines() {
    let path = Some(RawPath(OsString::from_vec(b"/a\n\xff".to_vec()).into()));
    let event = Event { path, ..event("symlink \x1b[2J\u{9b}") };
    let expected = r"42  2023-11-14T22:13:20.123Z  agent:fixer  symlink  /a\n\xff (\x1b[2J\u{9b})";
    assert_eq!(line::event(&event, None, TEXT), expected);
    let line = line::event(&event, None, JSON);
    assert!(!line.contains(char::is_control), "{line}");
    let object: Value = serde_json::from_str(&line).unwrap();
    assert_eq!((&object["subject"], &object["data"]["path"]), (&json!(r"/a\n\xff"), &json!(b"/a\n\xff")));
}

#[test]
fn since_is_a_duration_or_a_time() {
    assert_eq!(parse_since("10m", 1000), Ok(400));
    for time in ["2023-11-14T22:13:20Z", "2023-11-14T22:13:20.9Z", "2023-11-14 17:13:20-05:00"] {
        assert_eq!(parse_since(time, 0), Ok(1_700_000_000), "{time}");
    }
    for (text, why) in [("10", "no unit"), ("2023-11-14T22:13:20", "offset"), ("2023-02-30T00:00:00Z", "invalid time")]
    {
        assert!(parse_since(text, 0).unwrap_err().to_string().contains(why), "{text}");
    }
}
