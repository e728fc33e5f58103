//! Runs the tests in a store file (`.fga.yaml`), the format of OpenFGA's CLI.

mod csv;
mod expansion;
pub(crate) mod format;
mod load;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;

use format::{Check, ListObjects, ListUsers, Parsed};
use load::TextFile;

use crate::engine::Engine;
use crate::error::{Error, Result, invalid, printable};
use crate::source::MemoryTuples;
use crate::tuple::UserFilter;

/// The outcome of a store file's assertions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TestReport {
    /// The number of assertions that hold.
    pub passed: usize,
    /// One line for each assertion that does not hold or whose query failed.
    pub failures: Vec<String>,
}

/// Runs every assertion in a store file. Fails with [`Error::File`] if the file, its model or its
/// tuples are invalid, or if it has no assertion.
pub fn run_store_file(path: &Path) -> Result<TestReport> {
    let file = TextFile::read(path)?;
    let store = file.store()?;
    let model = file.model(&store)?;
    let mut shared = MemoryTuples::default();
    let files = store.tuple_file.into_iter().chain(store.tuple_files.into_iter().flatten());
    file.tuples(&model, "tuples", store.tuples, files)?.into_iter().for_each(|tuple| shared.insert(tuple));

    let mut report = TestReport::default();
    for (index, test) in store.tests.into_iter().flatten().enumerate() {
        let key = format!("tests[{index}]");
        let mut tuples = Cow::Borrowed(&shared);
        let files = test.tuple_file.into_iter().chain(test.tuple_files.into_iter().flatten());
        for tuple in file.tuples(&model, &format!("{key}.tuples"), test.tuples, files)? {
            tuples.to_mut().insert(tuple);
        }
        let name = test.name.map_or_else(|| key.clone(), |name| format!("test {name:?}"));
        let mut runner = Runner { engine: Engine::new(&model, &*tuples), name, report: &mut report };
        let invalid = |list: &str, index: usize, cause: Error| file.error(format!("{key}.{list}[{index}]: {cause}"));
        for (index, check) in test.check.into_iter().flatten().enumerate() {
            runner.check(check).map_err(|cause| invalid("check", index, cause))?;
        }
        test.list_objects.into_iter().flatten().for_each(|listing| runner.list_objects(listing));
        for (index, listing) in test.list_users.into_iter().flatten().enumerate() {
            runner.list_users(listing).map_err(|cause| invalid("list_users", index, cause))?;
        }
    }
    if report == TestReport::default() {
        return Err(file.error("the file has no assertions: add check, list_objects or list_users under \"tests\""));
    }
    Ok(report)
}

/// Runs the assertions of one test.
struct Runner<'a> {
    engine: Engine<'a>,
    name: String,
    report: &'a mut TestReport,
}

impl Runner<'_> {
    fn check(&mut self, check: Check) -> Result<()> {
        let users = one_or_many("user", check.user, check.users)?;
        let objects = one_or_many("object", check.object, check.objects)?;
        let engine = self.engine.with_context(&check.context);
        for user in &users {
            for object in &objects {
                for (relation, expected) in &check.assertions.0 {
                    let outcome = engine.check(user, relation, object);
                    let mismatch = |got| (got != *expected).then(|| format!("expected {expected}, got {got}"));
                    self.record(format_args!("check {user} {relation} {object}"), outcome.map(mismatch));
                }
            }
        }
        Ok(())
    }

    fn list_objects(&mut self, listing: ListObjects) {
        let ListObjects { user: Parsed(user), kind, context, assertions } = listing;
        for (relation, expected) in assertions.0 {
            let outcome = self.engine.with_context(&context).list_objects(&user, &relation, &kind);
            self.record(
                format_args!("list_objects {user} {relation} {kind}"),
                outcome.map(|got| difference(expected, got)),
            );
        }
    }

    fn list_users(&mut self, listing: ListUsers) -> Result<()> {
        let ListUsers { object: Parsed(object), user_filter, context, assertions } = listing;
        if user_filter.is_empty() {
            return Err(invalid!("\"user_filter\" needs at least one type"));
        }
        let filters = user_filter.into_iter().map(|filter| UserFilter {
            kind: filter.kind,
            relation: filter.relation.filter(|relation| !relation.is_empty()),
        });
        let filters: Vec<UserFilter> = filters.collect();
        for (relation, expected) in assertions.0 {
            let outcome = self.engine.with_context(&context).list_users(&object, &relation, &filters);
            self.record(
                format_args!("list_users {object} {relation}"),
                outcome.map(|got| difference(expected.users, got)),
            );
        }
        Ok(())
    }

    /// Counts one assertion. `mismatch` describes a wrong answer.
    fn record(&mut self, query: impl Display, mismatch: Result<Option<String>>) {
        match mismatch.unwrap_or_else(|error| Some(error.to_string())) {
            Some(cause) => self.report.failures.push(printable(format!("{}: {query}: {cause}", self.name))),
            None => self.report.passed += 1,
        }
    }
}

fn one_or_many<T>(key: &str, one: Option<Parsed<T>>, many: Option<Vec<Parsed<T>>>) -> Result<Vec<T>> {
    match (one, many.filter(|many| !many.is_empty())) {
        (Some(one), None) => Ok(vec![one.0]),
        (None, Some(many)) => Ok(many.into_iter().map(|item| item.0).collect()),
        _ => Err(invalid!("a check needs either \"{key}\" or \"{key}s\"")),
    }
}

/// Describes how two lists differ as sets, if they do.
fn difference<T: Ord + Display>(expected: Option<Vec<Parsed<T>>>, got: Vec<T>) -> Option<String> {
    let expected: BTreeSet<T> = expected.into_iter().flatten().map(|item| item.0).collect();
    let got: BTreeSet<T> = got.into_iter().collect();
    let describe = |(label, all, except): (&str, &BTreeSet<T>, &BTreeSet<T>)| {
        let items: Vec<String> = all.difference(except).map(ToString::to_string).collect();
        (!items.is_empty()).then(|| format!("{label} {}", items.join(", ")))
    };
    let parts: Vec<String> =
        [("missing", &expected, &got), ("unexpected", &got, &expected)].into_iter().filter_map(describe).collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}
