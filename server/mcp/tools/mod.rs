//! Runs the tools, and gives their results and errors the form that clients know from the reference server.

mod call;
mod catalog;
mod edit;
mod history;
mod list;
mod patch;
mod read;
mod replace;
mod write;

use nexus_errors::{CodedResult, error};
use serde_json::{Value, json};

use self::call::Call;
use crate::scope::Scope;
use crate::workspace::Workspace;

pub(crate) use call::{Answer, MAX_RESULT_BYTES};
pub(crate) use catalog::describe;

/// The most text in one result, once it is escaped for JSON.
const MAX_ESCAPED_BYTES: usize = 4 << 20;

/// Runs a tool within `scope`.
pub(crate) fn call(workspace: &Workspace, scope: &Scope, name: &str, arguments: Value) -> CodedResult<Answer> {
    let tool = catalog::TOOLS
        .iter()
        .find(|tool| tool.name == name)
        .ok_or_else(|| error!(NotFound, "Tool {name} not found"))?;
    let call = Call { scope, control: &*workspace.control, arguments };
    if !tool.makes_changes() {
        let _shared = workspace.lock.read();
        return (tool.run)(&call);
    }
    if workspace.read_only {
        return Err(error!(ReadOnly, "Tool {name} is not available: the server is read-only"));
    }
    let _alone = workspace.lock.write();
    (tool.run)(&call)
}

/// The `CallToolResult` of the protocol.
pub(crate) fn result(outcome: CodedResult<Answer>) -> Value {
    match outcome {
        Ok(Answer::Media(block)) => json!({ "content": [block], "structuredContent": { "content": [block] } }),
        Ok(Answer::Text(text)) => {
            let text = bounded(text);
            json!({ "content": [{ "type": "text", "text": text }], "structuredContent": { "content": text } })
        }
        Err(error) => json!({ "content": [{ "type": "text", "text": bounded(error.to_string()) }], "isError": true }),
    }
}

/// Cuts a text that is too long for a result, and says so at its end.
fn bounded(mut text: String) -> String {
    let mut escaped_bytes = 0;
    let excess = text.bytes().take(MAX_RESULT_BYTES).position(|byte| {
        escaped_bytes += match byte {
            b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
            ..b' ' => 6,
            _ => 1,
        };
        escaped_bytes > MAX_ESCAPED_BYTES
    });
    let end = excess.unwrap_or(MAX_RESULT_BYTES);
    if end < text.len() {
        text.truncate(text.floor_char_boundary(end));
        text.push_str("\n[Truncated: the result is too long. Ask for a smaller part.]");
    }
    text
}
