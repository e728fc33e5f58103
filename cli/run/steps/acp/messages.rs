//! Decides what becomes of each message of the Agent Client Protocol.

use serde_json::{Value, json};

/// The editor's methods that only show or ask something. Any other may act outside the sandbox.
const ALLOWED: [&str; 7] = [
    "session/update",
    "session/request_permission",
    "session/elicitation",
    "session/elicitation/complete",
    "elicitation/create",
    "elicitation/complete",
    "$/cancel_request",
];
/// The members of a JSON-RPC message. Some parsers would take `Method` for `method`, so no other passes.
const MEMBERS: [&str; 6] = ["jsonrpc", "id", "method", "params", "result", "error"];
const METHOD_NOT_FOUND: i32 = -32601;
/// With this extension, the agent names a command that the editor runs to log in.
const TERMINAL_LOGIN: &str = "terminal-auth";

/// A line has one message, or a batch.
pub(super) fn each(line: &mut Value) -> &mut [Value] {
    match line {
        Value::Array(batch) => batch,
        single => std::slice::from_mut(single),
    }
}

fn method(message: &Value) -> Option<&str> {
    message.get("method")?.as_str()
}

/// Removes the file and terminal capabilities from the editor's `initialize`.
pub(super) fn remove_capabilities(message: &mut Value) {
    if method(message) != Some("initialize") {
        return;
    }
    let Some(capabilities) = message.pointer_mut("/params/clientCapabilities") else { return };
    for (parent, name) in [("", "fs"), ("", "terminal"), ("/auth", "terminal"), ("/_meta", TERMINAL_LOGIN)] {
        if let Some(Value::Object(table)) = capabilities.pointer_mut(parent) {
            table.remove(name);
        }
    }
}

/// What the user has typed, if the editor's message is a prompt. Attached files are left out.
pub(super) fn prompt_text(message: &Value) -> Option<String> {
    if method(message) != Some("session/prompt") {
        return None;
    }
    let blocks = message.pointer("/params/prompt")?.as_array()?;
    let texts: Vec<_> = blocks.iter().filter_map(|block| block.get("text").or(block.get("name"))?.as_str()).collect();
    Some(texts.join(" "))
}

/// The folders of a conversation, if the editor's message opens one.
pub(super) fn folders(message: &Value) -> Vec<&str> {
    let further = message.pointer("/params/additionalDirectories").and_then(Value::as_array).into_iter().flatten();
    match method(message) {
        Some("session/new" | "session/load" | "session/resume" | "session/fork") => {
            message.pointer("/params/cwd").into_iter().chain(further).filter_map(Value::as_str).collect()
        }
        _ => Vec::new(),
    }
}

/// Has the editor show lines in a conversation. They are indented, so that names in them do not count as Markdown.
pub(super) fn notice(conversation: &str, lines: &[String]) -> Value {
    let content = json!({ "type": "text", "text": format!("    {}\n\n", lines.join("\n    ")) });
    let update = json!({ "sessionUpdate": "agent_message_chunk", "content": content });
    json!({ "jsonrpc": "2.0", "method": "session/update", "params": { "sessionId": conversation, "update": update } })
}

pub(super) fn append_to_prompt(message: &mut Value, note: &str) {
    if let Some(Value::Array(blocks)) = message.pointer_mut("/params/prompt") {
        blocks.push(json!({ "type": "text", "text": format!("\n\n{note}") }));
    }
}

#[derive(Debug, PartialEq)]
pub(crate) enum Verdict {
    Pass,
    /// A notification gets no reply.
    Refuse {
        method: String,
        reply: Option<Value>,
    },
    Invalid,
}

/// Judges a message of the agent, and removes the parts that must not pass.
pub(super) fn filter(message: &mut Value) -> Verdict {
    let Value::Object(members) = message else { return Verdict::Invalid };
    members.retain(|name, _| MEMBERS.contains(&name.as_str()));
    match members.get("method") {
        Some(Value::String(method)) if !ALLOWED.contains(&method.as_str()) => {
            let text = "the sandbox refuses the editor's files, terminals and extensions: use your own tools";
            let error = json!({ "code": METHOD_NOT_FOUND, "message": text });
            let reply = members.get("id").map(|id| json!({ "jsonrpc": "2.0", "id": id, "error": error }));
            return Verdict::Refuse { method: method.clone(), reply };
        }
        Some(Value::String(_)) => {}
        None if members.contains_key("id") => {}
        _ => return Verdict::Invalid,
    }
    if let Some(Value::Array(logins)) = message.pointer_mut("/result/authMethods") {
        logins.retain(|login| !needs_terminal(login));
    }
    Verdict::Pass
}

fn needs_terminal(login: &Value) -> bool {
    login.get("type").is_some_and(|kind| kind == "terminal")
        || login.get("_meta").is_some_and(|meta| meta.get(TERMINAL_LOGIN).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_capabilities_that_act_outside_are_removed() {
        let initialize = |offer: Value| json!({ "method": "initialize", "params": { "clientCapabilities": offer } });
        let mut message = initialize(json!({
            "fs": { "writeTextFile": true }, "terminal": true, "auth": { "terminal": true },
            "_meta": { "terminal-auth": true, "terminal_output": true }, "other": 1,
        }));
        remove_capabilities(&mut message);
        assert_eq!(message, initialize(json!({ "auth": {}, "_meta": { "terminal_output": true }, "other": 1 })));
    }

    #[test]
    fn logins_in_the_editors_terminal_are_not_offered() {
        let logins = json!([{ "id": "key" }, { "type": "terminal" }, { "_meta": { "terminal-auth": {} } }]);
        let mut message = json!({ "id": 0, "result": { "authMethods": logins } });
        assert_eq!(filter(&mut message), Verdict::Pass);
        assert_eq!(message["result"]["authMethods"], json!([{ "id": "key" }]));
    }

    #[test]
    fn a_method_counts_only_in_its_standard_form() {
        for mut message in [json!({ "id": 1, "method": ["fs/x"] }), json!({ "Method": "fs/x" }), json!([]), json!(1)] {
            assert_eq!(filter(&mut message), Verdict::Invalid);
        }
        assert!(matches!(filter(&mut json!({ "method": "_FS/x" })), Verdict::Refuse { reply: None, .. }));
    }
}
