//! Runs OpenFGA's own test data, from the folder that `NEXUS_OPENFGA_CONFORMANCE` names.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;

use serde_json::Value;

use crate::store_file::format::TupleEntry;
use crate::{Engine, Error, MemoryTuples, Model, Result, Tuple, UserFilter};

const FILES: [&str; 2] = ["consolidated_1_1_tests.yaml", "abac_tests.yaml"];
const ASSERTIONS: usize = 1216;
/// OpenFGA's error code for a query that is too complex.
const TOO_COMPLEX: u64 = 2002;

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn tuples(list: &Value) -> Vec<Tuple> {
    items(list).map(|tuple| serde_json::from_value::<TupleEntry>(tuple.clone()).unwrap().into()).collect()
}

fn sorted(items: impl IntoIterator<Item = impl ToString>) -> Value {
    items.into_iter().map(|item| item.to_string()).collect::<BTreeSet<_>>().into_iter().collect()
}

fn answer(engine: Engine<'_>, kind: &str, assertion: &Value) -> Result<Value> {
    let request = &assertion[if kind == "checkAssertions" { "tuple" } else { "request" }];
    let field = |name: &str| text(&request[name]);
    match kind {
        "checkAssertions" => {
            let (user, object) = (field("user").parse()?, field("object").parse()?);
            let answer = engine.check(&user, field("relation"), &object);
            assert_eq!(engine.explain(&user, field("relation"), &object).map(|proof| proof.is_some()), answer);
            answer.map(Value::Bool)
        }
        "listObjectsAssertions" => {
            engine.list_objects(&field("user").parse()?, field("relation"), field("type")).map(sorted)
        }
        _ => {
            let filters = items(&request["filters"]).map(|filter| text(filter).parse());
            let filters = filters.collect::<Result<Vec<UserFilter>>>()?;
            engine.list_users(&field("object").parse()?, field("relation"), &filters).map(sorted)
        }
    }
}

fn holds(assertion: &Value, answer: &Result<Value>) -> bool {
    let expected = &assertion["expectation"];
    match (assertion["errorCode"].as_u64(), answer) {
        (Some(code), Err(error)) => (code == TOO_COMPLEX) == matches!(error, Error::Limit(_)),
        (None, Ok(Value::Bool(answer))) => *answer == expected.as_bool().unwrap(),
        (None, Ok(answer)) => *answer == sorted(items(expected).map(text)),
        _ => false,
    }
}

#[test]
fn openfga_conformance_assertions_hold() {
    let Some(folder) = std::env::var_os("NEXUS_OPENFGA_CONFORMANCE") else {
        // Unlike `eprintln!`, this is not captured.
        let notice = "skipped OpenFGA conformance: set NEXUS_OPENFGA_CONFORMANCE to OpenFGA's assets/tests folder";
        return writeln!(std::io::stderr(), "{notice}").unwrap();
    };
    let (mut count, mut failures) = (0, Vec::new());
    for file in FILES {
        let yaml = std::fs::read_to_string(Path::new(&folder).join(file)).unwrap();
        let suite: Value = serde_norway::from_str(&yaml).unwrap();
        for test in items(&suite["tests"]) {
            // A later stage replaces the model and keeps the tuples.
            let mut stored = MemoryTuples::default();
            for stage in items(&test["stages"]) {
                let model =
                    Model::parse(text(&stage["model"])).unwrap_or_else(|error| panic!("{}: {error}", test["name"]));
                for tuple in tuples(&stage["tuples"]) {
                    assert_eq!(model.validate_tuple(&tuple), Ok(()), "{}", test["name"]);
                    stored.insert(tuple);
                }
                for kind in ["checkAssertions", "listObjectsAssertions", "listUsersAssertions"] {
                    for assertion in items(&stage[kind]) {
                        let context = assertion["context"].as_object().cloned().unwrap_or_default();
                        let contextual = tuples(&assertion["contextualTuples"]);
                        let engine =
                            Engine::new(&model, &stored).with_context(&context).with_contextual_tuples(&contextual);
                        let answer = answer(engine, kind, assertion);
                        count += 1;
                        if !holds(assertion, &answer) {
                            failures.push(format!("{}: {assertion}: got {answer:?}", test["name"]));
                        }
                    }
                }
            }
        }
    }
    assert!(failures.is_empty(), "{} of {count} assertions fail:\n{}", failures.len(), failures.join("\n"));
    assert_eq!(count, ASSERTIONS);
}
