//! The commands about who someone is: users, groups, tokens and OpenID Connect providers.

pub(super) mod group;
pub(super) mod oidc;
pub(super) mod token;
pub(super) mod user;
pub(super) mod whoami;
