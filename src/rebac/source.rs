//! Where the engine reads tuples from.

use std::borrow::Cow;
use std::collections::HashMap;

use crate::error::Result;
use crate::tuple::{Object, Tuple, User};

/// A store of tuples. It reports its failures as [`Error::Store`](crate::Error::Store), which ends the query.
pub trait TupleSource {
    /// Returns every tuple with this object and relation. The engine ignores those that the model does not allow.
    fn read(&self, object: &Object, relation: &str) -> Result<Cow<'_, [Tuple]>>;

    /// Returns the candidates for [`list_objects`](crate::Engine::list_objects): at least every object of this type
    /// that is the object of a tuple, in any order.
    fn objects(&self, kind: &str) -> Result<Vec<Object>>;
}

/// Tuples in memory.
#[derive(Clone, Debug, Default)]
pub struct MemoryTuples {
    /// The tuples of each object, grouped by relation, in the order of their insertion.
    objects: HashMap<Object, Vec<(String, Vec<Tuple>)>>,
    /// The position of each tuple in its group.
    positions: HashMap<(Object, String, User), usize>,
}

impl MemoryTuples {
    /// Adds a tuple, or replaces the one with the same object, relation and user.
    pub fn insert(&mut self, tuple: Tuple) {
        let key = (tuple.object.clone(), tuple.relation.clone(), tuple.user.clone());
        let groups = self.objects.entry(tuple.object.clone()).or_default();
        let Some((_, group)) = groups.iter_mut().find(|(relation, _)| *relation == tuple.relation) else {
            self.positions.insert(key, 0);
            return groups.push((tuple.relation.clone(), vec![tuple]));
        };
        let position = *self.positions.entry(key).or_insert(group.len());
        match group.get_mut(position) {
            Some(existing) => *existing = tuple,
            None => group.push(tuple),
        }
    }

    /// The number of tuples.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.positions.len()
    }

    /// Whether there are no tuples.
    pub fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }
}

impl TupleSource for MemoryTuples {
    fn read(&self, object: &Object, relation: &str) -> Result<Cow<'_, [Tuple]>> {
        let group = self.objects.get(object).and_then(|groups| groups.iter().find(|(name, _)| name == relation));
        Ok(Cow::Borrowed(group.map_or(&[], |(_, tuples)| tuples)))
    }

    fn objects(&self, kind: &str) -> Result<Vec<Object>> {
        Ok(self.objects.keys().filter(|object| object.kind == kind).cloned().collect())
    }
}
