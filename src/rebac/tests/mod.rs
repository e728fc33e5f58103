//! Tests of the crate's public interface, and their helpers.

mod conditions;
mod conformance;
mod engine;
mod fuzz;
mod model;
mod reference;
mod store_file;

use crate::{Condition, Engine, MemoryTuples, Model, Result, Tuple};

/// Three lines, so a test's own text starts at line 4.
const HEADER: &str = "model\n  schema 1.1\ntype user\n";

fn parse(definitions: &str) -> Result<Model> {
    Model::parse(&format!("{HEADER}{definitions}"))
}

/// Parses `object#relation@user`, optionally followed by a condition's name and its context.
fn tuple(text: &str) -> Tuple {
    let mut parts = text.splitn(3, ' ');
    let (object, rest) = parts.next().unwrap().split_once('#').unwrap();
    let (relation, user) = rest.split_once('@').unwrap();
    let condition = parts.next().map(|name| Condition {
        name: name.to_owned(),
        context: serde_json::from_str(parts.next().unwrap_or("{}")).unwrap(),
    });
    Tuple { object: object.parse().unwrap(), relation: relation.to_owned(), user: user.parse().unwrap(), condition }
}

fn store(tuples: impl IntoIterator<Item = impl AsRef<str>>) -> MemoryTuples {
    let mut store = MemoryTuples::default();
    tuples.into_iter().for_each(|text| store.insert(tuple(text.as_ref())));
    store
}

/// Checks `object#relation@user`.
fn check(engine: Engine<'_>, query: &str) -> Result<bool> {
    let Tuple { object, relation, user, .. } = tuple(query);
    engine.check(&user, &relation, &object)
}

fn texts(items: Vec<impl ToString>) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T>, expected: &str) {
    let message = result.expect_err(expected).to_string();
    assert!(message.contains(expected), "expected {expected:?} in {message:?}");
}
