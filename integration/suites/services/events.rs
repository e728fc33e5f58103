//! Reads the audit log through `log --json`.

use nexus_harness::failure::{Check, ensure};
use nexus_harness::status;
use serde_json::Value;

use super::fixture::Volume;

/// The `--op` argument that selects changes of files.
pub const CHANGES: &str =
    "--op create,mkdir,symlink,link,unlink,rmdir,rename,exchange,truncate,setattr,setxattr,removexattr,write";

/// An event. Its paths are relative to the volume's root, and empty if it has none.
#[derive(Debug)]
pub struct Event {
    pub seq: u64,
    pub principal: String,
    pub op: String,
    pub path: String,
    pub target: String,
    pub detail: String,
}

impl Event {
    /// Such as `user:bob rename a b`.
    pub fn line(&self) -> String {
        format!("{} {} {} {}", self.principal, self.op, self.path, self.target).trim_end().to_owned()
    }
}

/// The string at a JSON pointer, or the empty string.
pub fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

impl Volume {
    /// The objects that `log --json` prints with the arguments `filter`.
    pub fn cloud_events(&self, filter: &str) -> Check<Vec<Value>> {
        self.ok(format!("log --json {filter}").trim_end())?.lines().map(status::parse).collect()
    }

    /// The events that `filter` selects.
    pub fn events(&self, filter: &str) -> Check<Vec<Event>> {
        let root = format!("{}/", self.root.0.display());
        let relative = |path: &str| path.strip_prefix(&root).unwrap_or(path).to_owned();
        let parse = |object: &Value| {
            Ok(Event {
                seq: text(object, "/id").parse()?,
                principal: text(object, "/data/principal").to_owned(),
                op: text(object, "/data/op").to_owned(),
                path: relative(text(object, "/data/path")),
                target: relative(text(object, "/data/target")),
                detail: text(object, "/data/detail").to_owned(),
            })
        };
        self.cloud_events(filter)?.iter().map(parse).collect()
    }

    /// The lines of the events that `filter` selects.
    pub fn lines(&self, filter: &str) -> Check<Vec<String>> {
        Ok(self.events(filter)?.iter().map(Event::line).collect())
    }

    /// Checks that `filter` selects exactly these events, in this order.
    pub fn logged(&self, filter: &str, expected: &[&str]) -> Check {
        let found = self.lines(filter)?;
        ensure!(found == expected, "log {filter}: expected {expected:?}, got {found:?}");
        Ok(())
    }

    /// The cursor of the last event.
    pub fn cursor(&self) -> Check<u64> {
        Ok(self.events("")?.last().map_or(0, |event| event.seq))
    }
}
