//! [`Rule`]: a guard that is a CEL expression.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use nexus_rebac::Expression;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::invoke::{Verdict, Veto};
use super::{HookEvent, Phase};
use crate::api::RawPath;
use crate::api::hooks::MergedPath;
use crate::error::{Error, Result, invalid};

type Variable = (&'static str, &'static str, fn(&HookEvent) -> Value);

/// The name, type and value of each variable. What an event lacks is empty or 0.
const VARIABLES: [Variable; 14] = [
    ("op", "string", |event| event.op.as_str().into()),
    ("principal", "string", |event| event.principal.as_str().into()),
    ("path", "string", |event| text(Some(&event.path))),
    ("name", "string", |event| event.path.0.file_name().unwrap_or_default().to_string_lossy().into()),
    ("target", "string", |event| text(event.target.as_ref())),
    ("source", "string", |event| text(event.source.as_ref())),
    ("branch", "string", |event| event.branch.as_deref().unwrap_or_default().into()),
    ("detail", "string", |event| event.detail.as_str().into()),
    ("kind", "string", |event| event.kind.as_deref().unwrap_or_default().into()),
    ("size", "int", |event| event.size.unwrap_or(0).into()),
    ("mode", "int", |event| event.mode.unwrap_or(0).into()),
    ("read", "bool", |event| event.read.into()),
    ("write", "bool", |event| event.write.into()),
    ("changes", "any", |event| {
        let paths = event.changes.iter().flat_map(|change| change.old_path.iter().chain([&change.path]));
        paths.map(|path| text(Some(path))).collect()
    }),
];

fn text(path: Option<&RawPath>) -> Value {
    path.map_or(Path::new(""), |path| &path.0).to_string_lossy().into()
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Rule {
    pub(super) text: String,
    /// Compiled on first use, because each revision loads all hooks again.
    #[serde(skip)]
    compiled: Arc<OnceLock<Expression>>,
}

impl Rule {
    /// Compiles a rule, and tries it on an event, since CEL finds wrong types only then.
    pub(super) fn new(text: &str) -> Result<Rule> {
        let rule = Rule { text: text.to_owned(), compiled: Arc::default() };
        let mut sample = HookEvent::new(Phase::PreOpen, "open", "owner", "/file");
        sample.changes.push(MergedPath { status: "added".to_owned(), path: sample.path.clone(), old_path: None });
        rule.evaluate(&sample).map_err(|problem| invalid!("invalid rule: {problem}")).map(|_| rule)
    }

    /// Returns the reason of a veto. A rule that cannot be evaluated vetoes.
    pub(super) fn judge(&self, event: &HookEvent) -> Verdict {
        match self.evaluate(event) {
            Ok(false) => Ok(()),
            Ok(true) => Err(Veto(format!("denied if {}", self.text.trim()))),
            Err(problem) => Err(Veto(format!("cannot evaluate the rule: {problem}"))),
        }
    }

    fn evaluate(&self, event: &HookEvent) -> Result<bool> {
        let expression = match self.compiled.get() {
            Some(expression) => expression,
            None => {
                let compiled = Expression::compile(&self.text, &VARIABLES.map(|(name, kind, _)| (name, kind)))
                    .map_err(Error::Invalid)?;
                self.compiled.get_or_init(|| compiled)
            }
        };
        let used = VARIABLES.iter().filter(|(name, ..)| expression.uses(name));
        expression
            .evaluate(&used.map(|(name, _, value)| ((*name).to_owned(), value(event))).collect())
            .map_err(Error::Invalid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_vetoes_if_it_is_true_or_fails() {
        let event = HookEvent { size: Some(7), ..HookEvent::new(Phase::PreDelete, "unlink", "agent:a", "/d/x.key") };
        let judge = |text| Rule::new(text).unwrap().judge(&event);
        assert_eq!(judge("\u{feff}size > 7 ||\r\n principal == 'owner' // or anybody"), Ok(()));
        assert_eq!(judge("name.endsWith('.key')"), Err(Veto("denied if name.endsWith('.key')".to_owned())));
        assert!(judge("1 / (size - 7) == 1").unwrap_err().0.starts_with("cannot evaluate the rule"));
    }

    #[test]
    fn a_bad_rule_is_refused_with_its_position() {
        let costly = "[1,2,3,4,5,6,7,8,9].all(a, ".repeat(7) + "true" + &")".repeat(7);
        for (text, message) in [
            ("write &&\n  nme == 'x'", "line 2, column 3"),
            ("size > > 1", "line 1, column 8"),
            ("write } read", "line 1, column"),
            ("(write", "line "),
            ("", "line 1, column 1"),
            ("size", "not bool"),
            ("size > 'a'", "invalid rule"),
            (&"(".repeat(500), "nested more than"),
            (&"write || ".repeat(500), "longer than"),
            (&costly, "steps"),
        ] {
            let error = Rule::new(text).err().unwrap().to_string();
            assert!(error.contains(message), "{text}: {error}");
        }
    }
}
