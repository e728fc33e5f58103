//! The program that an agent runs before each prompt. Claude Code, Codex and Gemini CLI share its input and output.

use std::io::{self, Read, Write};

use nexus_client::notice::PROGRAM;
use nexus_errors::{CodedResult, Context};
use nexus_kernel::util::text::printable;
use serde_json::{Map, Value, json};

use super::socket::{self, PromptReply};

/// Where the sandbox has this executable, and so its `argv[0]`. Commands cannot change `/dev`.
pub(crate) const PATH: &str = "/dev/nexus-prompt";
/// Set to 0 by a program that begins the step of each prompt itself.
const STEPS_VARIABLE: &str = "NEXUS_PROMPT_STEPS";
/// Claude Code also calls the hook when a background task ends. What follows is still the work of a prompt.
const TASK_NOTICE: &str = "<task-notification>";

pub(crate) fn main() -> io::Result<()> {
    // Agents show this message to the user, but may hide the standard error of a hook that fails.
    let output = respond().unwrap_or_else(
        |error| json!({ "systemMessage": message(&format!("this prompt has no step of its own: {error}")) }),
    );
    writeln!(io::stdout(), "{output}")
}

fn respond() -> CodedResult<Value> {
    let mut input = Vec::new();
    io::stdin().read_to_end(&mut input)?;
    let event = super::json::parse(&input).map_err(io::Error::from).context("cannot parse the hook's input")?;
    let text = |key: &str| event.get(key).and_then(Value::as_str).unwrap_or_default();
    let has_step = std::env::var_os(STEPS_VARIABLE).is_some_and(|value| value == "0");
    let PromptReply { warning, advice, note } = if has_step || text("prompt").starts_with(TASK_NOTICE) {
        socket::fetch_note(text("session_id"))?
    } else {
        socket::report_prompt(without_context(text("prompt")), text("session_id"))?
    };
    let mut output = Map::new();
    let lines: Vec<_> = warning.iter().chain(&advice).map(|line| message(line)).collect();
    if !lines.is_empty() {
        output.insert("systemMessage".into(), lines.join("\n").into());
    }
    if let Some(note) = note {
        let specific = json!({ "hookEventName": event.get("hook_event_name"), "additionalContext": note });
        output.insert("hookSpecificOutput".into(), specific);
    }
    Ok(output.into())
}

pub(super) fn message(text: &str) -> String {
    format!("{PROGRAM}: {}", printable(text))
}

/// Gemini CLI appends the files that a prompt names with `@`, and their content does not belong in a label.
fn without_context(prompt: &str) -> &str {
    prompt.split_once("--- Content from referenced files ---").map_or(prompt, |(typed, _)| typed)
}
