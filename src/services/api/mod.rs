//! The requests that the built-in services answer, and their replies. Front ends carry them as JSON.

mod replies;
mod requests;
mod types;

pub use replies::{
    AgentInfo, ChainHead, Event, EventPage, GrantInfo, GroupInfo, LogSettings, Response, RunInfo, ServiceInfo,
    TokenInfo, UndoInfo, UserInfo, Verdict, Verification,
};
pub use requests::Request;
pub use types::{Action, Level, LogFilter, OidcIdentity, OidcProvider, RawPath, Scope, TupleText};
