//! The calls to the services.

use std::collections::BTreeMap;

use nexus_errors::CodedResult;
use nexus_services::api::context::{ContextRequest, ContextResponse, ManifestSource, Reader};
use nexus_services::api::hooks::{HookInfo, HookRequest, HookResponse, HookSpec, OwnerMount, TestEvent, TestResult};
use nexus_services::api::jobs::{
    Assignment, JobInfo, JobRequest, JobResponse, JobSpec, JobState, Settings, SettingsChange,
};
use nexus_services::api::search::{Endpoint, HitInfo, IndexInfo, SearchRequest, SearchResponse};
use nexus_services::api::skills::{SkillContent, SkillInfo, SkillRequest, SkillResponse, Tier};
use nexus_services::api::triggers::{TriggerInfo, TriggerOptions, TriggerRequest, TriggerResponse, When};
use nexus_services::api::{
    Action, AgentInfo, Blob, Bundle, EventPage, Exit, GrantInfo, GroupInfo, GroupMapping, Launch, Level, LogFilter,
    LogSettings, MemberQuery, OidcProvider, RawPath, Request as ServiceRequest, Response, ReviewQuery, RightsSpec,
    ServiceInfo, TokenInfo, UndoInfo, UserInfo, Verdict, Verification,
};

use super::call::{Answer, Call, calls, reader, records, unexpected};
use crate::reply::Reply;
use crate::request::Request;

impl From<ServiceRequest> for Request {
    fn from(ask: ServiceRequest) -> Request {
        Request::Services { ask }
    }
}

impl Answer for Response {
    fn from_reply(reply: Reply) -> CodedResult<Response> {
        if let Reply::Services { answer } = reply { Ok(answer) } else { Err(unexpected(&reply)) }
    }

    fn into_reply(self) -> Reply {
        Reply::Services { answer: self }
    }
}

/// Nests the requests and replies of a service in those of all services.
macro_rules! nested {
    ($($Variant:ident: $Request:ident -> $Answer:ident;)*) => {$(
        impl From<$Request> for Request {
            fn from(ask: $Request) -> Request {
                ServiceRequest::$Variant { ask: Box::new(ask) }.into()
            }
        }

        impl Answer for $Answer {
            fn from_reply(reply: Reply) -> CodedResult<$Answer> {
                let read = reader!(Response, $Answer, Response::$Variant(answer) => *answer);
                read(reply)
            }

            fn into_reply(self) -> Reply {
                Response::$Variant(Box::new(self)).into_reply()
            }
        }
    )*};
}

nested! {
    Hooks: HookRequest -> HookResponse;
    Jobs: JobRequest -> JobResponse;
    Triggers: TriggerRequest -> TriggerResponse;
    Context: ContextRequest -> ContextResponse;
    Search: SearchRequest -> SearchResponse;
    Skills: SkillRequest -> SkillResponse;
}

records! {
    Response::Identity { principal: String, level: Level }
    Response::NewToken { secret: String, token: TokenInfo }
    HookResponse::Added { hook: Box<HookInfo>, secret: Option<String>, mounts: Vec<OwnerMount> }
    JobResponse::Submitted { id: u64, is_new: bool }
    JobResponse::Output { attempt: u64, offset: u64, bytes: Blob, is_complete: bool }
}

calls! { ServiceRequest -> Response:
    list_services = ListServices -> Vec<ServiceInfo>, Response::Services(it) => it;
    load_service = Load { name: String } -> Vec<String>, Response::Names(it) => it;
    unload_service = Unload { name: String } -> Vec<String>, Response::Names(it) => it;
    call_service = Call { name: String, command: String } -> String, Response::Text(it) => it;
    zone_members = ZoneMembers { query: Box<MemberQuery> } -> String, Response::Text(it) => it;
    review = Review { query: Box<ReviewQuery> } -> String, Response::Text(it) => it;
    who_am_i = WhoAmI -> Identity;
    list_users = ListUsers -> Vec<UserInfo>, Response::Users(it) => it;
    list_groups = ListGroups -> Vec<GroupInfo>, Response::Groups(it) => it;
    create_token = CreateToken { principal: String, ttl_sec: u64, label: String } -> NewToken;
    create_branch_token = CreateBranchToken { principal: String, ttl_sec: u64, label: String, branch: String } -> NewToken;
    list_tokens = ListTokens { principal: Option<String> } -> Vec<TokenInfo>, Response::Tokens(it) => it;
    limit_tokens = LimitTokens { max_ttl_sec: Option<u64> } -> u64, Response::TokenLimit(it) => it;
    list_providers = ListProviders -> Vec<OidcProvider>, Response::Providers(it) => it;
    map_groups = MapGroups { provider: String, new: Option<GroupMapping> }
        -> GroupMapping, Response::GroupMapping(it) => it;
    list_grants = ListGrants { path: RawPath } -> Vec<GrantInfo>, Response::Grants(it) => it;
    why = Why { principal: String, action: Action, path: RawPath } -> Verdict, Response::Verdict(it) => it;
    model = GetModel -> String, Response::Text(it) => it;
    check_relation = Check { user: String, relation: String, object: String, context: Option<String> }
        -> Verdict, Response::Verdict(it) => it;
    list_objects = ListObjects { user: String, relation: String, kind: String, context: Option<String> }
        -> Vec<String>, Response::Names(it) => it;
    list_related = ListRelated { object: String, relation: String, filter: String, context: Option<String> }
        -> Vec<String>, Response::Names(it) => it;
    check_rules = CheckRules { rights: RightsSpec, on_branch: bool } -> Vec<String>, Response::Names(it) => it;
    list_agents = ListAgents { name: Option<String> } -> Vec<AgentInfo>, Response::Agents(it) => it;
    undo = Undo { agent: String, last: bool, dry_run: bool } -> UndoInfo, Response::Undone(it) => it;
    undo_paths = UndoPaths { agent: String, last: bool, dry_run: bool, paths: Vec<RawPath> }
        -> UndoInfo, Response::Undone(it) => it;
    read_log = ReadLog { filter: LogFilter, after: Option<u64>, wait_ms: u64 } -> EventPage, Response::Events(it) => it;
    log_end = LogEnd -> EventPage, Response::Events(it) => it;
    verify_log = VerifyLog -> Verification, Response::Verified(it) => it;
    fold_reads = FoldReads { window_sec: Option<u64> } -> u64, Response::FoldReads(it) => it;
    configure_log = ConfigureLog { retention_sec: Option<u64>, spool_events: Option<u64> }
        -> LogSettings, Response::LogSettings(it) => it;
}

calls! { HookRequest -> HookResponse:
    add_hook = Add { spec: Box<HookSpec> } -> Added;
    list_hooks = List -> Vec<HookInfo>, HookResponse::Hooks(it) => it;
    test_hook = Test { name: String, event: Box<TestEvent> } -> TestResult, HookResponse::Tested(it) => it;
}

calls! { JobRequest -> JobResponse:
    submit_job = Submit { spec: Box<JobSpec>, key: Option<String> } -> Submitted;
    rerun_job = Rerun { id: u64, same_context: bool } -> Submitted;
    list_jobs = List { state: Option<JobState>, before: Option<u64>, limit: u64 }
        -> Vec<JobInfo>, JobResponse::Jobs(it) => it;
    show_job = Show { id: u64, wait_ms: u64 } -> JobInfo, JobResponse::Job(it) => *it;
    cancel_job = Cancel { id: u64 } -> JobInfo, JobResponse::Job(it) => *it;
    retry_job = Retry { id: u64 } -> JobInfo, JobResponse::Job(it) => *it;
    job_output = Output { id: u64, attempt: Option<u64>, offset: u64 } -> Output;
    configure_jobs = Configure { change: SettingsChange } -> Settings, JobResponse::Settings(it) => it;
    take_job = Take { worker: String, wait_ms: u64 } -> Option<Assignment>, JobResponse::Taken(it) => it;
    report_job_use = ReportUse { ticket: String, connections: Vec<nexus_services::api::Connection>, limits_hit: Vec<String> }
        -> bool, JobResponse::MayContinue(it) => it;
    report_job = Report { ticket: String, output: Blob, exit: Option<Exit> }
        -> bool, JobResponse::MayContinue(it) => it;
}

/// Asks for [`JobRequest::Prepare`].
pub fn prepare_job(ticket: String) -> Call<Preparation> {
    let read = |reply| match JobResponse::from_reply(reply)? {
        JobResponse::Prepared(launch) => Ok(launch.map_or(Preparation::Pending, Preparation::Ready)),
        _ => Ok(Preparation::Lost),
    };
    Call { request: JobRequest::Prepare { ticket }.into(), read }
}

/// How far the server has prepared an attempt of a job.
#[derive(Debug)]
pub enum Preparation {
    /// The command can start.
    Ready(Box<Launch>),
    /// The worker should ask again.
    Pending,
    /// The attempt is no longer the worker's.
    Lost,
}

calls! { TriggerRequest -> TriggerResponse:
    add_trigger = Add { name: String, when: When, spec: Box<JobSpec> }
        -> TriggerInfo, TriggerResponse::Trigger(it) => *it;
    add_trigger_with = AddWith { name: String, when: When, spec: Box<JobSpec>, options: TriggerOptions }
        -> TriggerInfo, TriggerResponse::Trigger(it) => *it;
    list_triggers = List -> Vec<TriggerInfo>, TriggerResponse::Triggers(it) => it;
}

calls! { ContextRequest -> ContextResponse:
    resolve_context = Resolve {
        manifest: ManifestSource, reader: Reader, snapshot: Option<String>, variables: BTreeMap<String, RawPath>
    } -> Bundle, ContextResponse::Resolved(it) => it;
}

calls! { SearchRequest -> SearchResponse:
    search = Find { query: String, is_semantic: bool, dir: Option<RawPath>, limit: u64 }
        -> Vec<HitInfo>, SearchResponse::Hits(it) => it;
    add_index = Add { dir: RawPath } -> Vec<IndexInfo>, SearchResponse::Indexes(it) => it;
    list_indexes = List -> Vec<IndexInfo>, SearchResponse::Indexes(it) => it;
    scan_indexes = Scan { dir: Option<RawPath> } -> Vec<IndexInfo>, SearchResponse::Indexes(it) => it;
    embeddings = GetEndpoint -> Option<Endpoint>, SearchResponse::Endpoint(it) => it;
    set_embeddings = SetEndpoint { endpoint: Option<Endpoint> } -> Option<Endpoint>, SearchResponse::Endpoint(it) => it;
}

calls! { SkillRequest -> SkillResponse:
    add_skill = Add { tier: Tier, folder: RawPath, files: Bundle } -> SkillInfo, SkillResponse::Skill(it) => *it;
    upload_skill = Upload { digest: String, number: usize, part: Bundle } -> (), SkillResponse::Skills(_) => ();
    add_uploaded_skill = AddUploaded { tier: Tier, folder: RawPath, digest: String }
        -> SkillInfo, SkillResponse::Skill(it) => *it;
    list_skills = List { agent: Option<String> } -> Vec<SkillInfo>, SkillResponse::Skills(it) => it;
    show_skill = Show { name: String, tier: Option<Tier>, agent: Option<String>, digest: Option<String> }
        -> SkillContent, SkillResponse::Content(it) => *it;
    approve_skill = Approve { name: String, tier: Option<Tier>, digest: String }
        -> SkillInfo, SkillResponse::Skill(it) => *it;
    remove_skill = Remove { name: String, tier: Option<Tier> } -> SkillInfo, SkillResponse::Skill(it) => *it;
}
