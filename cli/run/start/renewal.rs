//! [`Renewals`]: decides between the user's version of a login and a run's.
//!
//! A refresh token works once. An agent whose token another has used gets an error, and then blanks its file or writes
//! the old token again. So the last write is not the newest login, and each side is compared with what it had before.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use nexus_services::api::SecretRules;
use serde_json::Value;

use crate::home::document::{self, Text};

/// How the names of the JSON keys that hold a credential end.
const CREDENTIAL_NAMES: [&str; 6] = ["token", "key", "secret", "password", "access", "refresh"];
/// The most replaced versions that are remembered.
const MAX_REPLACED: usize = 16;

/// The values of a login's keys. A file that is kept whole has one key, the empty one.
#[derive(Clone, PartialEq, Default, Debug)]
pub(crate) struct Parts(pub BTreeMap<String, Vec<u8>>);

#[derive(Clone)]
pub(crate) struct Renewals {
    /// Both sides after the last decision.
    owners: Parts,
    runs: Parts,
    /// The versions that were replaced from outside this run.
    replaced: VecDeque<Parts>,
}

pub(crate) struct Decision {
    /// What the user's file should have.
    pub login: Parts,
    /// Whether the run's file should get it too.
    pub updates_run: bool,
    /// Why a change of the run's was not taken.
    pub refusal: Option<Refusal>,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Refusal {
    Blanked,
    Outdated,
    StandIn,
}

impl Parts {
    fn texts(&self) -> Vec<Text> {
        let mut table = serde_json::Map::new();
        for (key, bytes) in &self.0 {
            let value = serde_json::from_slice(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes).trim().into());
            table.insert(key.clone(), value);
        }
        document::texts(&Value::Object(table))
    }

    fn credentials(&self) -> BTreeSet<String> {
        self.texts().into_iter().filter(is_credential).map(|text| text.value).collect()
    }

    /// Whether this has lost a credential of `earlier`, rather than replaced it.
    fn blanks(&self, earlier: &Parts) -> bool {
        let now = self.texts();
        let is_emptied = |old: &Text| now.iter().any(|new| new.key == old.key && new.value.is_empty());
        let credentials = self.credentials();
        let old_credentials = earlier.credentials();
        earlier.texts().iter().any(|old| is_credential(old) && is_emptied(old))
            || credentials.is_subset(&old_credentials) && credentials != old_credentials
            || now.iter().all(|new| new.value.is_empty()) && earlier.texts().iter().any(|old| !old.value.is_empty())
    }
}

fn is_credential(text: &Text) -> bool {
    let name = text.key.last().map(|name| name.to_ascii_lowercase()).unwrap_or_default();
    !text.value.is_empty() && CREDENTIAL_NAMES.iter().any(|end| name.ends_with(end))
}

impl Renewals {
    pub(super) fn new(start: Parts) -> Renewals {
        Renewals { owners: start.clone(), runs: start, replaced: VecDeque::new() }
    }

    /// Takes what both files have now, and assumes that the result is carried out.
    pub(super) fn decide(&mut self, owners: &Parts, runs: &Parts) -> Decision {
        let mut changes = runs.0.clone();
        changes.retain(|key, value| self.runs.0.get(key) != Some(value) && owners.0.get(key) != Some(value));
        let mut proposed = self.owners.clone();
        proposed.0.extend(changes.clone());
        let mut refusal = if changes.is_empty() { None } else { self.judge(&proposed) };

        let mut login = owners.clone();
        if refusal.is_none() {
            // An agent outside has not renewed the token that this run has used, whatever else it has written.
            let known = self.owners.credentials();
            let is_only_renewal = owners.credentials().is_subset(&known) && !proposed.credentials().is_subset(&known);
            for (key, value) in changes {
                if is_only_renewal || owners.0.get(&key) == self.owners.0.get(&key) {
                    login.0.insert(key, value);
                } else {
                    refusal = Some(Refusal::Outdated);
                }
            }
        }
        let has_owner_changed = *owners != self.owners;
        if has_owner_changed {
            self.replaced.push_front(self.owners.clone());
            self.replaced.truncate(MAX_REPLACED);
        }
        // Without a renewal elsewhere, a blanked file is a logout, which lasts for the run.
        let needs_repair = refusal.is_some() && !self.replaced.is_empty();
        let updates_run = (has_owner_changed || needs_repair) && login != *runs && !login.0.is_empty();
        self.runs = if updates_run { login.clone() } else { runs.clone() };
        self.owners = login.clone();
        Decision { login, updates_run, refusal }
    }

    fn judge(&self, proposed: &Parts) -> Option<Refusal> {
        if proposed.texts().iter().any(|text| text.value.contains(SecretRules::STAND_IN_PREFIX)) {
            return Some(Refusal::StandIn);
        }
        if proposed.blanks(&self.owners) {
            return Some(Refusal::Blanked);
        }
        let added = &proposed.credentials() - &self.owners.credentials();
        let is_outdated = self.replaced.iter().any(|old| old == proposed || !old.credentials().is_disjoint(&added));
        is_outdated.then_some(Refusal::Outdated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = r#"{"refreshToken":"old","plan":"pro"}"#;
    const NEW: &str = r#"{"refreshToken":"new","plan":"pro"}"#;
    const BLANK: &str = r#"{"refreshToken":"","plan":"pro"}"#;
    const OLD_EDITED: &str = r#"{"refreshToken":"old","plan":"max"}"#;

    fn whole(text: &str) -> Parts {
        Parts([(String::new(), text.into())].into())
    }

    #[test]
    fn the_renewed_login_wins_on_either_side() {
        for other in [OLD, BLANK, OLD_EDITED, "{}", r#"{"refreshTo"#] {
            let decision = Renewals::new(whole(OLD)).decide(&whole(NEW), &whole(other));
            assert!(decision.login == whole(NEW) && decision.updates_run, "{other}");
            assert_eq!(Renewals::new(whole(OLD)).decide(&whole(other), &whole(NEW)).login, whole(NEW), "{other}");
        }
    }

    #[test]
    fn a_late_stale_or_blank_write_is_repaired() {
        for [old, new, late] in [[OLD, NEW, OLD_EDITED], [OLD, NEW, BLANK], ["a", "b", "a"], ["a", "b", "\n"]] {
            let mut renewals = Renewals::new(whole(old));
            renewals.decide(&whole(new), &whole(old));
            let decision = renewals.decide(&whole(new), &whole(late));
            assert!(decision.login == whole(new) && decision.updates_run, "{late}");
        }
    }

    #[test]
    fn a_logout_lasts_for_the_run_and_the_next_login_for_good() {
        let mut renewals = Renewals::new(whole(OLD));
        let decision = renewals.decide(&whole(OLD), &whole(BLANK));
        assert!(decision.login == whole(OLD) && !decision.updates_run);
        assert_eq!(renewals.decide(&whole(OLD), &whole(NEW)).login, whole(NEW));
    }
}
