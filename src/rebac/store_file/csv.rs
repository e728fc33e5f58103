//! Reads tuples from CSV, with the columns of OpenFGA's CLI.

use std::collections::BTreeMap;

use csv::{ReaderBuilder, StringRecord, Trim};

use super::format;
use crate::error::{Result, invalid};
use crate::tuple::{Condition, Tuple};

const REQUIRED_COLUMNS: [&str; 5] = ["user_type", "user_id", "relation", "object_type", "object_id"];
const OPTIONAL_COLUMNS: [&str; 3] = ["user_relation", "condition_name", "condition_context"];

/// Returns each tuple with the number of its line. Every line of `text` ends in `\n`.
pub(super) fn parse(text: &str) -> Result<Vec<(usize, Tuple)>> {
    // Spreadsheets separate with semicolons in many locales. No column's name contains a separator.
    let separator = text.chars().find(|c| matches!(c, ',' | ';' | '\t')).unwrap_or(',');
    let mut rows =
        rows(text, separator)?.into_iter().filter(|(_, fields)| fields.iter().any(|field| !field.is_empty()));
    let (line, header) = rows.next().unwrap_or((1, StringRecord::new()));
    let columns: Vec<String> = header.iter().map(|name| name.to_lowercase()).collect();
    check_header(&columns).map_err(|cause| invalid!("line {line}: {cause}"))?;
    let parse_row = |(line, fields): (usize, StringRecord)| match tuple(&columns, &fields) {
        Ok(tuple) => Ok((line, tuple)),
        Err(cause) => Err(invalid!("line {line}: {cause}")),
    };
    rows.map(parse_row).collect()
}

fn check_header(columns: &[String]) -> Result<()> {
    let known = [REQUIRED_COLUMNS.as_slice(), &OPTIONAL_COLUMNS].concat();
    if let Some(name) = columns.iter().find(|name| !name.is_empty() && !known.contains(&name.as_str())) {
        return Err(invalid!("unknown column {name:?}: expected a header with the columns {}", known.join(", ")));
    }
    known.into_iter().try_for_each(|name| match columns.iter().filter(|column| *column == name).count() {
        0 if REQUIRED_COLUMNS.contains(&name) => Err(invalid!("the header has no column {name:?}")),
        0 | 1 => Ok(()),
        _ => Err(invalid!("the header has column {name:?} twice")),
    })
}

fn tuple(columns: &[String], fields: &StringRecord) -> Result<Tuple> {
    let mut row = BTreeMap::new();
    for (index, value) in fields.iter().enumerate().filter(|(_, value)| !value.is_empty()) {
        let column = columns.get(index).filter(|name| !name.is_empty());
        row.insert(column.ok_or_else(|| invalid!("{value:?} is in no column of the header"))?.as_str(), value);
    }
    let required = |name: &str| row.get(name).ok_or_else(|| invalid!("column {name:?} is empty"));
    let userset = row.get("user_relation").map(|relation| format!("#{relation}")).unwrap_or_default();
    let user = format!("{}:{}{userset}", required("user_type")?, required("user_id")?);
    let object = format!("{}:{}", required("object_type")?, required("object_id")?);
    let condition = match (row.get("condition_name"), row.get("condition_context")) {
        (None, None) => None,
        (_, json) => {
            let mut reader = serde_json::Deserializer::from_str(json.map_or("{}", |json| json));
            let context = format::context(&mut reader).and_then(|context| reader.end().map(|()| context));
            let context =
                context.map_err(|error| invalid!("column \"condition_context\" is not a JSON object: {error}"))?;
            Some(Condition { name: required("condition_name")?.to_string(), context })
        }
    };
    Ok(Tuple { object: object.parse()?, relation: required("relation")?.to_string(), user: user.parse()?, condition })
}

/// Splits the text into rows of trimmed fields, each with the number of its first line.
fn rows(text: &str, separator: char) -> Result<Vec<(usize, StringRecord)>> {
    // The reader reports no missing quote, but then the empty row that is added here becomes part of a field.
    let input = format!("{}{separator}", without_space_before_quotes(text, separator));
    let mut reader = ReaderBuilder::new();
    reader.delimiter(separator as u8).has_headers(false).flexible(true).trim(Trim::All);
    let mut rows = Vec::new();
    for row in reader.from_reader(input.as_bytes()).into_records() {
        let row = row.map_err(|error| invalid!("{error}"))?;
        // A row's position is that of the empty lines before it.
        let (line, start) = row.position().map_or((1, 0), |at| (at.line() as usize, at.byte() as usize));
        rows.push((line + input.bytes().skip(start).take_while(|byte| *byte == b'\n').count(), row));
    }
    match rows.pop() {
        Some((line, _)) if line <= text.lines().count() => Err(invalid!("line {line}: a field has no closing quote")),
        _ => Ok(rows),
    }
}

/// People align columns, but in CSV a quote opens a field only directly after the separator.
fn without_space_before_quotes(text: &str, separator: char) -> String {
    let mut parts: Vec<&str> = text.split('"').collect();
    let mut is_quoted = false;
    for part in &mut parts {
        let trimmed = part.trim_end_matches(|c: char| c.is_whitespace() && c != separator && c != '\n');
        // A quote in the middle of a field is a character like any other.
        is_quoted = !is_quoted && (trimmed.is_empty() || trimmed.ends_with([separator, '\n']));
        if is_quoted {
            *part = trimmed;
        }
    }
    parts.join("\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quote_within_a_field_does_not_change_the_later_fields() {
        let rows = rows("o\"brien, \"a, \"\"b\"\"\"\n", ',').unwrap();
        assert_eq!(rows, [(1, StringRecord::from(vec!["o\"brien", "a, \"b\""]))]);
    }
}
