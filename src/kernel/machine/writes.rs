//! [`Writes`]: the changes of one command, sorted by table and key.
//!
//! Most commands make few changes, for which a sorted vector is faster than a tree. Larger sets switch to a tree.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::ports::metastore::{Key, Table};

/// A put or a delete.
pub(super) type Write = (Table, Key, Option<Bytes>);

/// The maximum number of changes kept in the vector.
const MAX_VECTOR_LEN: usize = 24;

/// A set of changes with one entry per key. At most one of the two containers is non-empty.
#[derive(Default)]
pub(super) struct Writes {
    few: Vec<Write>,
    many: BTreeMap<(Table, Key), Option<Bytes>>,
}

impl Writes {
    /// Returns the key's index in the vector, or its insertion point.
    fn find(&self, table: Table, key: &[u8]) -> Result<usize, usize> {
        self.few.binary_search_by(|(t, k, _)| (*t, k.as_slice()).cmp(&(table, key)))
    }

    /// Returns whether there are more changes than most commands make.
    pub(super) fn are_many(&self) -> bool {
        !self.many.is_empty()
    }

    /// Returns the change to a key, if there is one.
    pub(super) fn get(&self, table: Table, key: &[u8]) -> Option<&Option<Bytes>> {
        if !self.many.is_empty() {
            return self.many.get(&(table, Key::from(key)));
        }
        self.find(table, key).ok().and_then(|at| self.few.get(at)).map(|(_, _, value)| value)
    }

    /// Records a change, replacing any earlier change to the key.
    pub(super) fn insert(&mut self, table: Table, key: Key, value: Option<Bytes>) {
        if !self.many.is_empty() {
            self.many.insert((table, key), value);
            return;
        }
        match self.find(table, &key) {
            Ok(at) => {
                if let Some(write) = self.few.get_mut(at) {
                    write.2 = value;
                }
            }
            Err(at) if self.few.len() < MAX_VECTOR_LEN => {
                if self.few.is_empty() {
                    self.few.reserve_exact(8);
                }
                self.few.insert(at, (table, key, value));
            }
            Err(_) => {
                self.many = self.few.drain(..).map(|(table, key, value)| ((table, key), value)).collect();
                self.many.insert((table, key), value);
            }
        }
    }

    /// Returns the changes in a key range, in order.
    pub(super) fn range(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> impl DoubleEndedIterator<Item = (&[u8], &Option<Bytes>)> {
        let place = |key: &[u8]| self.find(table, key).unwrap_or_else(|at| at);
        let few = if self.few.is_empty() { None } else { self.few.get(place(start)..place(end)) };
        let any = !self.many.is_empty() && start < end;
        let range = any.then(|| (table, Key::from(start))..(table, Key::from(end)));
        let many = range.into_iter().flat_map(|range| self.many.range(range));
        let few = few.into_iter().flatten().map(|(_, key, value)| (key.as_slice(), value));
        few.chain(many.map(|((_, key), value)| (key.as_slice(), value)))
    }

    /// Returns all changes, in order.
    pub(super) fn into_vec(self) -> Vec<Write> {
        if self.many.is_empty() {
            return self.few;
        }
        self.many.into_iter().map(|((table, key), value)| (table, key, value)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both representations behave like a plain `BTreeMap`.
    #[test]
    fn matches_a_btree_map() {
        let mut writes = Writes::default();
        let mut model: BTreeMap<(Table, Key), Option<Bytes>> = BTreeMap::new();
        let mut rng = fastrand::Rng::with_seed(7);
        for step in 0..200u64 {
            let table = [Table::Inode, Table::Dentry, Table::Sys][rng.usize(..3)];
            let mut key = |len: u64| Key::from(&rng.u64(..40).to_be_bytes()[8 - len as usize..]);
            let (changed, start, end) = (key(2), key(2), key(1));
            let value = (step % 3 > 0).then(|| Bytes::from(step.to_string()));
            writes.insert(table, changed.clone(), value.clone());
            model.insert((table, changed), value);
            for (start, end) in [(&start, &end), (&end, &start)] {
                let within = |((t, k), _): &(&(Table, Key), &Option<Bytes>)| *t == table && k >= start && k < end;
                let expected: Vec<_> = model.iter().filter(within).map(|((_, k), v)| (k.as_slice(), v)).collect();
                assert_eq!(writes.range(table, start, end).collect::<Vec<_>>(), expected, "step {step}");
                let reversed: Vec<_> = expected.into_iter().rev().collect();
                assert_eq!(writes.range(table, start, end).rev().collect::<Vec<_>>(), reversed, "step {step}");
                assert_eq!(writes.get(table, start), model.get(&(table, start.clone())), "step {step}");
            }
        }
        assert!(model.len() > 2 * MAX_VECTOR_LEN, "too few keys to switch to the tree");
        let expected: Vec<Write> = model.into_iter().map(|((table, key), value)| (table, key, value)).collect();
        assert_eq!(writes.into_vec(), expected);
    }
}
