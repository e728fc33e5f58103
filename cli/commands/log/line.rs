//! Formats an event as one line: text, or a CloudEvents 1.0 object in JSON.

use nexus_kernel::ports::clock::Timestamp;
use nexus_kernel::util::text::printable;
use nexus_services::api::Event;
use serde_json::{Value, json};

use crate::output::{Format, count, escape_json};
use nexus_mount::daemon::logger::rfc3339;

const SECOND_NS: i64 = 1_000_000_000;

/// The line of an event, with the member of a zone that has made its change.
pub(super) fn event(event: &Event, member: Option<&str>, format: Format) -> String {
    let (sec, nsec) = (event.time_ns.div_euclid(SECOND_NS), event.time_ns.rem_euclid(SECOND_NS) as u32);
    let time = rfc3339(Timestamp { sec, nsec });
    if format.json { escape_json(&cloud_event(event, member, &time).to_string()) } else { text(event, member, &time) }
}

/// The line that stands for `events` that retention has removed after the cursor `after`.
pub(super) fn missed(after: u64, events: u64, format: Format) -> String {
    if !format.json {
        return format!("{after}  missed  retention has removed {} after this cursor", count(events, "event"));
    }
    let notice = json!({
        "specversion": "1.0",
        "id": format!("missed-{events}-after-{after}"),
        "source": "/nexus/log",
        "type": "io.nexus.missed",
        "datacontenttype": "application/json",
        "data": { "after": after, "events": events },
    });
    notice.to_string()
}

fn text(event: &Event, member: Option<&str>, time: &str) -> String {
    let parts = [
        event.path.as_ref().map(|path| printable(&path.0).to_string()),
        event.target.as_ref().map(|target| format!("-> {}", printable(&target.0))),
        event.branch.as_ref().map(|branch| format!("[branch {branch}]")),
        (!event.detail.is_empty()).then(|| format!("({})", event.detail)),
        member.map(|member| format!("[member {member}]")),
    ];
    let rest = parts.into_iter().flatten().collect::<Vec<_>>().join(" ");
    let line = format!("{}  {time}  {}  {}  {rest}", event.seq, event.principal, event.op);
    printable(line.trim_end_matches(' ')).to_string()
}

fn cloud_event(event: &Event, member: Option<&str>, time: &str) -> Value {
    let mut object = json!({
        "specversion": "1.0",
        "id": event.seq.to_string(),
        "source": format!("/nexus/volumes/{}", event.node),
        "type": format!("io.nexus.{}", event.op),
        "time": time,
        // The extension's values are compared as strings.
        "sequence": format!("{:020}", event.seq),
        "datacontenttype": "application/json",
        "data": {
            "op": event.op,
            "principal": event.principal,
            "generation": event.generation,
            "path": event.path,
            "target": event.target,
            "branch": event.branch,
            "detail": event.detail,
        },
    });
    if let (Some(Value::Object(data)), Value::Object(facts)) = (object.get_mut("data"), json!(event.facts())) {
        data.extend(facts);
        if let Some(member) = member {
            data.insert("member".to_owned(), member.into());
        }
        if let Value::Object(connection) = json!(event.connection()) {
            data.extend(connection);
        }
    }
    // An attribute may be neither empty nor hold control characters. The exact path is in the data.
    let subject = event.path.as_ref().map(|path| printable(&path.0).to_string()).filter(|path| !path.is_empty());
    if let (Some(object), Some(subject)) = (object.as_object_mut(), subject) {
        object.insert("subject".to_owned(), subject.into());
    }
    object
}
