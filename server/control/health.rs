//! A volume's health, as the daemon reports it.

use nexus::state::{Condition, problems};
use serde::{Deserialize, Serialize};

/// A volume's health conditions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Health {
    /// No condition is an error.
    pub ok: bool,
    /// The messages of the conditions that are errors.
    pub problems: Vec<String>,
    /// All errors and warnings.
    pub conditions: Vec<Condition>,
}

impl From<Vec<Condition>> for Health {
    fn from(conditions: Vec<Condition>) -> Health {
        let problems = problems(&conditions);
        Health { ok: problems.is_empty(), problems, conditions }
    }
}
