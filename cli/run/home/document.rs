//! Reads and writes single keys of an agent's JSON or TOML files.

use std::path::Path;

use serde_json::{Map, Value};

pub(crate) fn is_toml(path: &Path) -> bool {
    path.extension() == Some("toml".as_ref())
}

/// An empty file is an empty table.
pub(crate) fn parse(path: &Path, content: &[u8]) -> Option<Value> {
    if content.trim_ascii().is_empty() {
        Some(Value::Object(Map::new()))
    } else if is_toml(path) {
        toml::from_slice(content).ok()
    } else {
        serde_json::from_slice(content).ok()
    }
}

pub(crate) fn encode(path: &Path, document: &Value) -> Option<Vec<u8>> {
    if is_toml(path) {
        toml::to_string(document).ok().map(String::into_bytes)
    } else {
        serde_json::to_vec_pretty(document).ok()
    }
}

/// The names in a key such as `auth.token`.
pub(crate) fn split(key: &str) -> Vec<String> {
    key.split('.').map(str::to_owned).collect()
}

pub(crate) fn get<'a>(document: &'a Value, key: &[String]) -> Option<&'a Value> {
    key.iter().try_fold(document, |value, name| value.get(name))
}

pub(super) fn table_mut<'a>(document: &'a mut Value, key: &[String]) -> Option<&'a mut Map<String, Value>> {
    key.iter().try_fold(document, |value, name| value.get_mut(name))?.as_object_mut()
}

/// Sets a key, unless something other than a table is on the way.
pub(crate) fn set(document: &mut Value, key: &[String], value: Value) {
    let mut place = document;
    for name in key {
        if place.is_null() {
            *place = Value::Object(Map::new());
        }
        let Some(table) = place.as_object_mut() else { return };
        place = table.entry(name).or_insert(Value::Null);
    }
    *place = value;
}

pub(crate) fn remove(document: &mut Value, key: &[String]) {
    if let Some((name, parent)) = key.split_last()
        && let Some(table) = table_mut(document, parent)
    {
        table.remove(name);
    }
}

/// A string in a document.
pub(crate) struct Text {
    /// The names that lead to it. An array adds none.
    pub key: Vec<String>,
    pub value: String,
}

pub(crate) fn texts(document: &Value) -> Vec<Text> {
    match document {
        Value::String(value) => vec![Text { key: Vec::new(), value: value.clone() }],
        Value::Array(items) => items.iter().flat_map(texts).collect(),
        Value::Object(table) => {
            let mut all = Vec::new();
            for (name, value) in table {
                for mut text in texts(value) {
                    text.key.insert(0, name.clone());
                    all.push(text);
                }
            }
            all
        }
        _ => Vec::new(),
    }
}
