//! Prints results as text, tables or JSON.
//!
//! File names, zone names and server replies come from other people, so everything printed here is escaped and
//! cannot forge a line or control the terminal.

use std::io::Write;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::Args;
use comfy_table::{Table, presets};
use nexus::state::Condition;
use nexus_errors::{CodedError, ErrorCode, OrCode};
use nexus_kernel::util::text::printable;
use nexus_services::api::Containment;
use serde::Serialize;

use crate::exit::CommandResult;

pub(crate) use nexus_client::notice::{PROGRAM, shell_word, warn};
pub(crate) use nexus_control::format::{count, duration, size};

/// Whether standard output still lacks the JSON that `--json` asks for.
static OWES_JSON: AtomicBool = AtomicBool::new(false);

/// The `--json` flag.
#[derive(Args, Debug, Clone, Copy)]
pub(crate) struct Format {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

impl Format {
    /// Prints a result: `value` with `--json`, otherwise `lines`.
    pub(crate) fn print(self, lines: &[String], value: &impl Serialize) -> CommandResult {
        if self.json {
            println!("{}", escape_json(&serde_json::to_string_pretty(value).or_code(ErrorCode::InvalidInput)?));
            OWES_JSON.store(false, Ordering::Relaxed);
            return Ok(ExitCode::SUCCESS);
        }
        print_lines(lines)
    }
}

/// Prints a one-line result.
pub(crate) fn print_line(line: &str) -> CommandResult {
    print_lines(&[line.to_owned()])
}

/// Prints a result of several lines.
pub(crate) fn print_lines(lines: &[String]) -> CommandResult {
    if !lines.is_empty() {
        println!("{}", escape_lines(lines));
    }
    Ok(ExitCode::SUCCESS)
}

/// Makes a failure print JSON, unless the command has printed its document by then.
pub(crate) fn expect_json() {
    OWES_JSON.store(true, Ordering::Relaxed);
}

/// Prints why the command failed: as text on standard error, and with `--json` on standard output too.
pub(crate) fn report(error: &CodedError) {
    warn(&error.to_string());
    print_json_error(error);
}

/// Prints an error as one line of JSON, if that is expected.
pub(crate) fn print_json_error(error: &CodedError) {
    if OWES_JSON.swap(false, Ordering::Relaxed) {
        // The exit status tells of the failure even if nobody reads the output.
        let _ = writeln!(std::io::stdout(), "{}", json_error(error));
    }
}

fn json_error(error: &CodedError) -> String {
    let fields = serde_json::json!({ "code": error.code(), "message": error.message(), "hint": error.next_step() });
    escape_json(&serde_json::json!({ "error": fields }).to_string())
}

/// The exit status of a check: 0 if it passed, otherwise 1.
pub(crate) fn check_status(passed: bool) -> ExitCode {
    ExitCode::from(u8::from(!passed))
}

/// Lays out a borderless table, and returns its lines.
pub(crate) fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> Vec<String> {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header);
    table.add_rows(rows.into_iter().map(|row| row.map(|cell| printable(&cell).to_string())));
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect()
}

/// Indents a table and puts a blank line above it. A table without rows is left out.
pub(crate) fn section(table: Vec<String>) -> Vec<String> {
    if table.len() < 2 {
        return Vec::new();
    }
    std::iter::once(String::new()).chain(table.iter().map(|line| format!("  {line}"))).collect()
}

/// An indented `label: value` line, aligned with others of its kind.
pub(crate) fn field(label: &str, value: impl std::fmt::Display) -> String {
    format!("  {:<12} {value}", format!("{label}:"))
}

fn escape_lines(lines: &[String]) -> String {
    lines.iter().map(|line| printable(line).to_string()).collect::<Vec<_>>().join("\n")
}

/// Escapes the control characters that JSON allows raw in strings. The values stay the same.
pub(crate) fn escape_json(json: &str) -> String {
    let is_unsafe = |c: char| c >= '\x7f' && printable(c.encode_utf8(&mut [0; 4])).to_string().starts_with('\\');
    json.chars().map(|c| if is_unsafe(c) { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() }).collect()
}

/// A line for each rule and limit.
pub(crate) fn describe_containment(containment: &Containment) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(network) = &containment.network {
        let hosts = if network.allow_host.is_empty() { "none".to_owned() } else { network.allow_host.join(", ") };
        lines.push(field("Hosts", hosts));
        lines.extend(network.allow_local.iter().map(|port| field("Local port", port)));
        lines.extend(network.publish.iter().map(|port| field("Publish", port)));
    }
    lines.extend(containment.memory_bytes.map(|bytes| field("Memory", size(bytes))));
    lines.extend(containment.cpu_thousandths.map(|thousandths| field("Processors", thousandths as f64 / 1000.0)));
    lines.extend(containment.pids.map(|pids| field("Processes", pids)));
    lines.extend(containment.timeout_sec.map(|sec| field("Timeout", duration(sec))));
    lines
}

/// A health condition as a line of `status` or `zone status`.
pub(crate) fn condition_line(condition: &Condition) -> String {
    field(if condition.is_error() { "Error" } else { "Warning" }, &condition.message)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn names_cannot_forge_lines_or_control_the_terminal() {
        let name = "a\n  member b\x1b[2J\x7f\u{9b}\u{202e}é";
        let lines = [name.to_owned(), "next".to_owned()];
        assert_eq!(escape_lines(&lines), "a\\n  member b\\x1b[2J\\x7f\\u{9b}\\u{202e}é\nnext");
        let json = escape_json(&serde_json::to_string(name).unwrap());
        assert_eq!(json, r#""a\n  member b\u001b[2J\u007f\u009b\u202eé""#);
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), name);
    }

    #[test]
    fn an_error_is_one_line_of_json_without_control_characters() {
        let line = json_error(&nexus_errors::CodedError::new(ErrorCode::Busy, "a\n\u{9b}").hint("wait"));
        assert!(!line.contains(char::is_control), "{line}");
        let expected = serde_json::json!({ "error": { "code": "busy", "message": "a\n\u{9b}", "hint": "wait" } });
        assert_eq!(serde_json::from_str::<serde_json::Value>(&line).unwrap(), expected);
    }

    #[test]
    fn durations_have_two_units() {
        for (sec, text) in [(5, "5 s"), (65, "1 min 5 s"), (3_700, "1 h 1 min"), (90_000, "1 d 1 h")] {
            assert_eq!(duration(sec), text);
        }
    }

    #[test]
    fn table_columns_are_aligned_after_escaping() {
        let rows = [["a\nbcd", "1"], ["日本", ""]].map(|row| row.map(str::to_owned));
        assert_eq!(table(["NAME", "SIZE"], rows), ["NAME    SIZE", "a\\nbcd  1", "日本"]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..Default::default() })]

        #[test]
        fn escaping_json_keeps_its_values(text in "(?s).*") {
            let json = escape_json(&serde_json::to_string(&text).unwrap());
            prop_assert!(!json.contains(char::is_control));
            prop_assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
        }

        #[test]
        fn a_table_row_is_one_line(cell in "(?s).*") {
            let lines = table(["A", "B"], [[cell, "x".to_owned()]]);
            prop_assert_eq!(lines.len(), 2);
            prop_assert!(!lines[1].contains(char::is_control));
        }
    }
}
