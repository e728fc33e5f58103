//! The structure of store files and of the tuples in them.

use std::collections::BTreeSet;
use std::fmt;
use std::marker::PhantomData;
use std::path::PathBuf;
use std::str::FromStr;

use serde::de::{self, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::tuple::{Condition, Context, Object, Tuple, User};

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a store file with the keys model, tuples and tests")]
pub(super) struct Store {
    #[serde(rename = "name")]
    _name: Option<String>,
    #[serde(rename = "description")]
    _description: Option<String>,
    pub model: Option<String>,
    pub model_file: Option<PathBuf>,
    pub tuples: Option<Vec<TupleEntry>>,
    pub tuple_file: Option<PathBuf>,
    pub tuple_files: Option<Vec<PathBuf>>,
    pub tests: Option<Vec<Test>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a test with the keys name and check, list_objects or list_users")]
pub(super) struct Test {
    pub name: Option<String>,
    #[serde(rename = "description")]
    _description: Option<String>,
    pub tuples: Option<Vec<TupleEntry>>,
    pub tuple_file: Option<PathBuf>,
    pub tuple_files: Option<Vec<PathBuf>>,
    pub check: Option<Vec<Check>>,
    pub list_objects: Option<Vec<ListObjects>>,
    pub list_users: Option<Vec<ListUsers>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a check with the keys user, object and assertions")]
pub(super) struct Check {
    pub user: Option<Parsed<User>>,
    pub users: Option<Vec<Parsed<User>>>,
    pub object: Option<Parsed<Object>>,
    pub objects: Option<Vec<Parsed<Object>>>,
    #[serde(default, deserialize_with = "context")]
    pub context: Context,
    pub assertions: Entries<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a listing with the keys user, type and assertions")]
pub(super) struct ListObjects {
    pub user: Parsed<User>,
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(default, deserialize_with = "context")]
    pub context: Context,
    pub assertions: Entries<Option<Vec<Parsed<Object>>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a listing with the keys object, user_filter and assertions")]
pub(super) struct ListUsers {
    pub object: Parsed<Object>,
    pub user_filter: Vec<Filter>,
    #[serde(default, deserialize_with = "context")]
    pub context: Context,
    pub assertions: Entries<ExpectedUsers>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a filter with the key type")]
pub(super) struct Filter {
    #[serde(rename = "type")]
    pub kind: String,
    pub relation: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "the key users")]
pub(super) struct ExpectedUsers {
    pub users: Option<Vec<Parsed<User>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a tuple with the keys user, relation and object")]
pub(crate) struct TupleEntry {
    user: Parsed<User>,
    relation: String,
    object: Parsed<Object>,
    condition: Option<ConditionEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a condition with the keys name and context")]
struct ConditionEntry {
    name: String,
    #[serde(default, deserialize_with = "context")]
    context: Context,
}

impl From<TupleEntry> for Tuple {
    fn from(entry: TupleEntry) -> Self {
        let condition = entry.condition.map(|ConditionEntry { name, context }| Condition { name, context });
        Self { object: entry.object.0, relation: entry.relation, user: entry.user.0, condition }
    }
}

/// Reads a context through YAML's value type, which refuses duplicate keys at every level.
pub(super) fn context<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Context, D::Error> {
    let entries = Option::<Entries<serde_norway::Value>>::deserialize(deserializer)?;
    let convert = |(name, value)| Ok((name, serde_json::to_value(value).map_err(de::Error::custom)?));
    entries.into_iter().flat_map(|entries| entries.0).map(convert).collect()
}

/// A value that is written as a string. It is parsed while it is read, so that an error has its position.
pub(super) struct Parsed<T>(pub T);

impl<'de, T: FromStr<Err: fmt::Display>> Deserialize<'de> for Parsed<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Text<T>(PhantomData<T>);

        impl<T: FromStr<Err: fmt::Display>> Visitor<'_> for Text<T> {
            type Value = Parsed<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string such as type:id")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
                text.parse().map(Parsed).map_err(E::custom)
            }
        }

        deserializer.deserialize_str(Text(PhantomData))
    }
}

/// The entries of a map, in the order of the file. A key that occurs twice is an error.
pub(super) struct Entries<T>(pub Vec<(String, T)>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Entries<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Map<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for Map<T> {
            type Value = Entries<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a map")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let (mut entries, mut keys) = (Vec::new(), BTreeSet::new());
                while let Some(key) = map.next_key::<String>()? {
                    if !keys.insert(key.clone()) {
                        return Err(de::Error::custom(format!("duplicate key {key:?} in the map")));
                    }
                    entries.push((key, map.next_value()?));
                }
                Ok(Entries(entries))
            }
        }

        deserializer.deserialize_map(Map(PhantomData))
    }
}
