//! The requests that the built-in services answer, and their replies. Front ends carry them as JSON.

mod containment;
pub mod context;
mod facts;
mod holding;
pub mod hooks;
pub mod jobs;
mod members;
mod replies;
mod requests;
mod review;
pub mod search;
mod secrets;
pub mod skills;
mod tasks;
pub mod triggers;
mod types;

pub use containment::{Connection, Containment, NetworkRules, SentRequest};
pub use facts::{Cause, EventFacts};
pub use holding::{Holding, Redaction, RuleRole};
pub use members::{MemberQuery, Occasion};
pub use replies::{
    AgentInfo, ChainHead, Event, EventPage, GrantInfo, GroupInfo, LogSettings, Response, RunInfo, ServiceInfo,
    TokenInfo, UndoInfo, UndoLine, UserInfo, Verdict, Verification,
};
pub use requests::Request;
pub use review::{ItemState, Review, ReviewItem, ReviewQuery};
pub use secrets::{AllowedPush, SecretRules};
pub use tasks::{Blob, Bundle, BundleFile, CommandSpec, Exit, HostUser, Launch, RightsSpec, SkillRef};
pub use types::{Action, GroupMapping, Level, LogFilter, OidcIdentity, OidcProvider, RawPath, Scope, TupleText};
