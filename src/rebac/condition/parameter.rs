//! The types of parameters, and the conversion of JSON values to them.

use std::collections::HashMap;

use cel::Value;
use chrono::{DateTime, TimeDelta};
use serde_json::Value as Json;

use super::library;
use crate::error::{Result, invalid};
use crate::limits::MAX_NESTING;

#[derive(Debug)]
pub(crate) enum ParameterType {
    Any,
    Bool,
    Double,
    Duration,
    Int,
    IpAddress,
    String,
    Timestamp,
    Uint,
    List(Box<ParameterType>),
    /// The keys are strings.
    Map(Box<ParameterType>),
}

impl ParameterType {
    /// Looks up a type that has no elements.
    pub(crate) fn scalar(name: &str) -> Result<Self> {
        match name {
            "any" => Ok(Self::Any),
            "bool" => Ok(Self::Bool),
            "double" => Ok(Self::Double),
            "duration" => Ok(Self::Duration),
            "int" => Ok(Self::Int),
            "ipaddress" => Ok(Self::IpAddress),
            "string" => Ok(Self::String),
            "timestamp" => Ok(Self::Timestamp),
            "uint" => Ok(Self::Uint),
            _ => Err(invalid!(
                "unknown parameter type {name:?}: expected any, bool, double, duration, int, ipaddress, string, \
                 timestamp, uint, list<T> or map<T>"
            )),
        }
    }

    /// Converts a value that lies inside `depth` lists or maps.
    pub(super) fn convert(&self, json: &Json, depth: usize) -> Result<Value> {
        if depth > MAX_NESTING {
            return Err(invalid!("lists and maps are nested more than {MAX_NESTING} deep"));
        }
        let element = match self {
            Self::List(element) | Self::Map(element) => element,
            _ => self,
        };
        let value = match (self, json) {
            (Self::List(_) | Self::Any, Json::Array(items)) => {
                let items = items.iter().map(|item| element.convert(item, depth + 1));
                Some(items.collect::<Result<Vec<_>>>()?.into())
            }
            (Self::Map(_) | Self::Any, Json::Object(entries)) => {
                let entries = entries.iter().map(|(key, item)| Ok((key.clone(), element.convert(item, depth + 1)?)));
                Some(entries.collect::<Result<HashMap<_, _>>>()?.into())
            }
            (Self::Any, Json::Null) => Some(Value::Null),
            (Self::Bool | Self::Any, Json::Bool(value)) => Some(Value::Bool(*value)),
            (Self::String | Self::Any, Json::String(text)) => Some(text.as_str().into()),
            (Self::Double | Self::Any, _) => double(json).map(Value::Float),
            (Self::Int, _) => integer(json).and_then(|number| number.try_into().ok()).map(Value::Int),
            (Self::Uint, _) => integer(json).and_then(|number| number.try_into().ok()).map(Value::UInt),
            (Self::Duration, Json::String(text)) => duration(text).map(Value::Duration),
            (Self::Timestamp, Json::String(text)) => DateTime::parse_from_rfc3339(text).ok().map(Value::Timestamp),
            (Self::IpAddress, Json::String(text)) => library::parse_address(text),
            _ => None,
        };
        value.ok_or_else(|| match json {
            Json::Array(_) => invalid!("expected {}, found a list", self.description()),
            Json::Object(_) => invalid!("expected {}, found a map", self.description()),
            Json::String(text) => invalid!("expected {}, found {:?}", self.description(), format!("{text:.80}")),
            _ => invalid!("expected {}, found {json}", self.description()),
        })
    }

    fn description(&self) -> &'static str {
        match self {
            Self::Any => "a JSON value",
            Self::Bool => "true or false",
            Self::Double => "a finite number",
            Self::Duration => "a duration such as 1h30m",
            Self::Int => "a signed 64-bit integer",
            Self::IpAddress => "an IP address",
            Self::String => "a string",
            Self::Timestamp => "a timestamp such as 2026-01-31T12:00:00Z",
            Self::Uint => "an unsigned 64-bit integer",
            Self::List(_) => "a list",
            Self::Map(_) => "a map",
        }
    }
}

/// Numbers may be given as strings, because many JSON libraries round large integers.
fn double(json: &Json) -> Option<f64> {
    json.as_f64().or_else(|| json.as_str()?.parse().ok()).filter(|number: &f64| number.is_finite())
}

fn integer(json: &Json) -> Option<i128> {
    /// Below this, a double that has no fraction is exactly the integer that was written.
    const EXACT_LIMIT: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;
    let exact = json.as_number().and_then(|number| number.as_i128()).or_else(|| json.as_str()?.parse().ok());
    let whole = || double(json).filter(|number| number.fract() == 0.0 && number.abs() < EXACT_LIMIT);
    exact.or_else(|| whole().map(|number| number as i128))
}

/// Parses a duration as Go writes it: an optional sign, then numbers with the units h, m, s, ms, us or ns.
fn duration(text: &str) -> Option<TimeDelta> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Some(TimeDelta::zero());
    }
    let mut nanoseconds = 0_i64;
    loop {
        let (number, tail) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let unit: i64 = match unit {
            "h" => 3_600_000_000_000,
            "m" => 60_000_000_000,
            "s" => 1_000_000_000,
            "ms" => 1_000_000,
            "us" | "µs" | "μs" => 1000,
            "ns" => 1,
            _ => return None,
        };
        let part = match number.parse::<i64>() {
            Ok(whole) => whole.checked_mul(unit)?,
            Err(_) => i64::try_from((number.parse::<f64>().ok()? * unit as f64).round() as i128).ok()?,
        };
        nanoseconds = nanoseconds.checked_add(part)?;
        rest = tail;
        if rest.is_empty() {
            return Some(TimeDelta::nanoseconds(if text.starts_with('-') { -nanoseconds } else { nanoseconds }));
        }
    }
}
