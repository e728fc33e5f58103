//! Relationship-based access control in OpenFGA's modelling language.
//!
//! A [`Model`] defines types and their relations. [`Tuple`]s state which user has which relation to which object. An
//! [`Engine`] answers questions from the two. Every input and every query is bounded by the [`limits`].
//!
//! ```
//! use nexus_rebac::{Engine, MemoryTuples, Model, Tuple};
//!
//! let model = Model::parse(
//!     "model
//!        schema 1.1
//!      type user
//!      type folder
//!        relations
//!          define parent: [folder]
//!          define viewer: [user] or viewer from parent",
//! )?;
//! let mut tuples = MemoryTuples::default();
//! for (user, relation, object) in [("user:ann", "viewer", "folder:a"), ("folder:a", "parent", "folder:b")] {
//!     let (user, relation, object) = (user.parse()?, relation.to_owned(), object.parse()?);
//!     tuples.insert(Tuple { object, relation, user, condition: None });
//! }
//! assert!(Engine::new(&model, &tuples).check(&"user:ann".parse()?, "viewer", &"folder:b".parse()?)?);
//! # Ok::<(), nexus_rebac::Error>(())
//! ```

mod circuit;
mod condition;
mod engine;
mod error;
pub mod limits;
mod model;
mod source;
mod store_file;
#[cfg(test)]
mod tests;
mod tuple;

pub use engine::Engine;
pub use error::{Error, Result};
pub use model::{Expression, Model};
pub use source::{MemoryTuples, TupleSource};
#[cfg(test)]
use store_file::TestReport;
pub use store_file::run_store_file;
#[cfg(test)]
use tuple::UserFilter;
pub use tuple::{Condition, Context, Object, Tuple, User};
