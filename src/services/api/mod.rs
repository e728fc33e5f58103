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
pub(crate) use facts::{Cause, EventFacts};
pub use holding::{Holding, Redaction, RuleRole};
pub use members::{MemberQuery, Occasion};
pub use replies::{
    AgentInfo, Event, EventPage, GrantInfo, GroupInfo, LogSettings, Response, ServiceInfo, TokenInfo, UndoInfo,
    UndoLine, UserInfo, Verdict, Verification,
};
pub(crate) use replies::{ChainHead, RunInfo};
pub use requests::Request;
pub(crate) use review::ReviewItem;
pub use review::{ItemState, Review, ReviewQuery};
pub use secrets::{AllowedPush, SecretRules};
pub use tasks::{Blob, Bundle, CommandSpec, Exit, HostUser, Launch, RightsSpec};
pub(crate) use tasks::{BundleFile, SkillRef};
pub use types::{Action, GroupMapping, Level, LogFilter, OidcIdentity, OidcProvider, RawPath, Scope, TupleText};
