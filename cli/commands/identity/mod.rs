//! The commands about who someone is: users, groups, tokens and OpenID Connect providers.

pub mod group;
pub mod oidc;
pub mod token;
pub mod user;
pub mod whoami;
