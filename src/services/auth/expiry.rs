//! Tells whether a token is in force, and which tokens are in use near their end.
//!
//! Both follow from a token's *margin*, which is a tenth of its lifetime. A token of 30 days is about to expire in its last
//! three, and counts as in use for three days after it was last presented. So a nightly job causes a warning in time, and a
//! token that has been replaced stops causing one.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::api::{ItemState, ReviewItem, TokenInfo};
use crate::clock::time_text;

/// The most tokens whose use is remembered.
const MAX_TRACKED: usize = 10_000;

fn margin_sec(token: &TokenInfo) -> i64 {
    (token.expires - token.created) / 10
}

/// The state of a token, as far as its own lifetime decides it.
pub(crate) fn review(token: &TokenInfo, now_sec: i64) -> ReviewItem {
    let TokenInfo { id, principal, expires, .. } = token;
    let (state, message) = if now_sec >= *expires {
        (ItemState::Lapsed, format!("token {id} of {principal} expired at {}", time_text(*expires)))
    } else if now_sec >= expires - margin_sec(token) {
        (ItemState::Expiring, format!("token {id} of {principal} expires at {}", time_text(*expires)))
    } else {
        (ItemState::InForce, String::new())
    };
    ReviewItem { kind: "token".into(), name: id.clone(), state, message }
}

/// The tokens that were presented to this node near their end. For each id, it has the time until which that counts as use.
#[derive(Default)]
pub(crate) struct TokenUses(Mutex<HashMap<String, i64>>);

impl TokenUses {
    pub(super) fn note(&self, token: &TokenInfo, now_sec: i64) {
        let until_sec = now_sec + margin_sec(token);
        if until_sec < token.expires - margin_sec(token) {
            return;
        }
        let mut uses = self.0.lock();
        if uses.len() >= MAX_TRACKED {
            uses.retain(|_, until_sec| *until_sec >= now_sec);
        }
        if uses.len() < MAX_TRACKED {
            uses.insert(token.id.clone(), until_sec);
        }
    }

    /// The ids of those that count as in use.
    pub(crate) fn current(&self, now_sec: i64) -> Vec<String> {
        let mut uses = self.0.lock();
        uses.retain(|_, until_sec| *until_sec >= now_sec);
        uses.keys().cloned().collect()
    }
}
