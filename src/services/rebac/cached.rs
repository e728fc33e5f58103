//! What the shared cache holds of the model and the tuples.
//!
//! It holds records and no verdicts. A verdict on a file depends on the directories above it, and one under a condition on
//! the time, and neither changes the revision.

use std::collections::HashMap;

use nexus_rebac::{Object, Tuple};
use serde::{Deserialize, Serialize};

use super::tuples::{self, MAX_TUPLES};
use crate::db::Sql;
use crate::error::{Result, refused};

/// The most objects and tuples that a [`ReadRecords`] keeps. Further ones are read each time.
const MAX_KEPT: usize = 5000;

/// Tuples without conditions: the object, relation and user of each, as they are stored.
#[derive(Serialize, Deserialize)]
pub(crate) struct PlainTuples(Vec<[String; 3]>);

impl PlainTuples {
    /// Returns `None` if any has a condition.
    pub(super) fn of(tuples: &[Tuple]) -> Option<PlainTuples> {
        let mut texts = Vec::new();
        for Tuple { object, relation, user, condition } in tuples {
            if condition.is_some() {
                return None;
            }
            texts.push([object.to_string(), relation.clone(), user.to_string()]);
        }
        Some(PlainTuples(texts))
    }

    pub(super) fn parse(&self) -> Result<Vec<Tuple>> {
        let mut tuples = Vec::new();
        for [object, relation, user] in &self.0 {
            tuples.push(Tuple {
                object: object.parse()?,
                relation: relation.clone(),
                user: user.parse()?,
                condition: None,
            });
        }
        Ok(tuples)
    }
}

/// A user, and all that decides the user's rights.
#[derive(Serialize, Deserialize)]
pub(crate) struct CachedRelations {
    pub name: String,
    pub id: i64,
    pub model: String,
    pub tuples: PlainTuples,
}

/// The records that one query has read. What it lacks, as after a rename, comes from the record store.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReadRecords {
    pub model: String,
    /// All tuples of each object.
    tuples: HashMap<String, PlainTuples>,
    /// For each type, the ids of the objects that have tuples.
    ids: HashMap<String, Vec<String>>,
    kept: usize,
}

impl ReadRecords {
    pub(super) fn new(model: String) -> ReadRecords {
        ReadRecords { model, tuples: HashMap::new(), ids: HashMap::new(), kept: 0 }
    }

    pub(super) fn tuples_on(&mut self, sql: &mut Sql<'_>, object: &Object) -> Result<Vec<Tuple>> {
        let name = object.to_string();
        if let Some(known) = self.tuples.get(&name) {
            return known.parse();
        }
        let found = tuples::on(sql, object)?;
        if self.kept + found.len() < MAX_KEPT
            && let Some(plain) = PlainTuples::of(&found)
        {
            self.kept += 1 + found.len();
            self.tuples.insert(name, plain);
        }
        Ok(found)
    }

    pub(super) fn objects(&mut self, sql: &mut Sql<'_>, kind: &str) -> Result<Vec<Object>> {
        if let Some(ids) = self.ids.get(kind) {
            return Ok(ids.iter().map(|id| Object::new(kind, id)).collect());
        }
        let mut found = Vec::new();
        tuples::each_object(sql, |_, object| {
            if object.kind == kind {
                found.push(object);
            }
            if found.len() > MAX_TUPLES {
                return Err(refused!(LimitExceeded, "there are more than {MAX_TUPLES} objects of that type"));
            }
            Ok(())
        })?;
        if self.kept + found.len() < MAX_KEPT {
            self.kept += found.len();
            self.ids.insert(kind.to_owned(), found.iter().map(|object| object.id.clone()).collect());
        }
        Ok(found)
    }
}
