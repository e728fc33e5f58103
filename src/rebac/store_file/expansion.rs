//! Measures a YAML document with its aliases expanded, without building it. A small file can stand for gigabytes.

use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor};

use crate::limits::MAX_YAML_EXPANSION;

/// What a value costs besides its text.
const VALUE_BYTES: usize = 4;
/// The aliases of a small file may stand for this much.
const MIN_BUDGET_BYTES: usize = 4 << 20;

/// Whether the aliases of a document make it too large. One that is malformed is left to the real parser.
pub(super) fn is_excessive(text: &str) -> bool {
    if !text.contains('*') {
        return false;
    }
    let mut budget = Budget(Some(text.len().saturating_mul(MAX_YAML_EXPANSION).max(MIN_BUDGET_BYTES)));
    let _ = (&mut budget).deserialize(serde_norway::Deserializer::from_str(text));
    budget.0.is_none()
}

/// The bytes that are left, or `None` once they are used up.
struct Budget(Option<usize>);

impl Budget {
    fn spend<E: de::Error>(&mut self, bytes: usize) -> Result<(), E> {
        self.0 = self.0.and_then(|left| left.checked_sub(bytes + VALUE_BYTES));
        self.0.map(drop).ok_or_else(|| E::custom("too large"))
    }
}

impl<'de> DeserializeSeed<'de> for &mut Budget {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

macro_rules! visit_scalars {
    ($($method:ident: $type:ty),*) => {$(
        fn $method<E: de::Error>(self, _: $type) -> Result<(), E> {
            self.spend(0)
        }
    )*};
}

impl<'de> Visitor<'de> for &mut Budget {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("any value")
    }

    visit_scalars!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_i128: i128, visit_u128: u128, visit_f64: f64);

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        self.spend(0)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<(), E> {
        self.spend(text.len())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(&mut *self)?.is_some() {}
        self.spend(0)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        while entries.next_key_seed(&mut *self)?.is_some() {
            entries.next_value_seed(&mut *self)?;
        }
        self.spend(0)
    }

    /// A value with a tag.
    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<(), A::Error> {
        let ((), value) = tagged.variant_seed(&mut *self)?;
        value.newtype_variant_seed(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_aliases_that_multiply_a_file_are_excessive() {
        let repeated = |anchored: &str, count| format!("a: &a {anchored}\nb: [{}]\n", vec!["*a"; count].join(","));
        let long_text = "x".repeat(100_000);
        let long_list = format!("[{}]", vec!["1"; 50_000].join(","));
        for anchored in [long_text.clone(), format!("!tag {long_text}"), long_list] {
            assert!(!is_excessive(&repeated(&anchored, 3)));
            assert!(is_excessive(&repeated(&anchored, 10_000)));
        }
        assert!(!is_excessive("user: user:*\n  malformed: ["));
    }
}
