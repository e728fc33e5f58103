//! [`Session`]: translates between one client's MCP messages and the tools.

use std::borrow::Cow;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nexus_errors::{CodedError, CodedResult, ErrorCode, OrCode, error};
use rmcp::model::{
    CallToolRequestParams, CallToolResponse, GetSkillRequestParams, GetSkillResult, Implementation,
    ListResourcesResult, ListSkillsResult, ListToolsResult, PaginatedRequestParams, ProtocolVersion,
    ReadResourceRequestParams, ReadResourceResponse, ServerCapabilities, ServerConfig,
};
use rmcp::service::{NotificationContext, RequestContext, ServerInitializeError};
use rmcp::{ErrorData, Peer, RoleServer, ServerHandler, ServiceError, ServiceExt};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Mutex, Semaphore};

use crate::control::{Control, Refusal};
use crate::scope::Scope;
use crate::skills;
use crate::tools::{self, Answer};
use crate::workspace::Workspace;

/// The most calls of one workspace that run or wait. Further ones are refused.
const MAX_CALLS: usize = 64;
/// The most calls of one workspace that run at the same time.
const MAX_RUNNING_CALLS: usize = 4;
const MAX_ROOTS: usize = 256;
/// How long a client may take to list its roots.
const ROOTS_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves one client on standard input and output, until the input ends.
pub fn serve_stdio(workspace: Workspace) -> io::Result<()> {
    let runtime = runtime()?;
    let shared = Shared::new(workspace);
    let result = runtime.block_on(async {
        match Session::new(shared.clone()).serve(rmcp::transport::stdio()).await {
            Ok(service) => service.waiting().await.map(drop).map_err(io::Error::other),
            Err(ServerInitializeError::ConnectionClosed(_)) => Ok(()),
            Err(_) => Err(io::Error::other("the client did not initialize an MCP session")),
        }
    });
    // Exiting must not interrupt a change. A read of standard input cannot be cancelled, so it is left behind.
    drop(runtime.block_on(shared.running.acquire_many(MAX_RUNNING_CALLS as u32)));
    runtime.shutdown_background();
    result
}

/// A runtime with one thread, on which messages start in the order of their arrival. A call therefore sees every
/// change of roots that was announced before it.
pub(crate) fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// A workspace, and the limits on its calls.
pub(crate) struct Shared {
    /// `None` only during the drop.
    workspace: Option<Arc<Workspace>>,
    admitted: Semaphore,
    running: Arc<Semaphore>,
}

impl Shared {
    pub(crate) fn new(workspace: Workspace) -> Arc<Shared> {
        let (admitted, running) = (Semaphore::new(MAX_CALLS), Arc::new(Semaphore::new(MAX_RUNNING_CALLS)));
        Arc::new(Shared { workspace: Some(Arc::new(workspace)), admitted, running })
    }

    /// Fails if the credential of the workspace is no longer valid.
    pub(crate) async fn check(&self) -> Result<(), Refusal> {
        self.run(|workspace| workspace.control.check())
            .await
            .map_err(|error| Refusal::Unavailable(error.to_string()))?
    }

    /// Runs blocking work on another thread.
    async fn run<T: Send + 'static>(&self, work: impl FnOnce(&Workspace) -> T + Send + 'static) -> CodedResult<T> {
        let _admitted =
            self.admitted.try_acquire().map_err(|_| error!(Busy, "More than {MAX_CALLS} calls are in flight"))?;
        let permit = self.running.clone().acquire_owned().await.or_code(ErrorCode::Unavailable)?;
        let workspace = self.workspace.clone().ok_or_else(|| error!(Unavailable, "The session has ended"))?;
        let task = tokio::task::spawn_blocking(move || {
            let _running = permit;
            work(&workspace)
        });
        task.await.or_code(ErrorCode::Interrupted)
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // Closing a connection to a server blocks, which the runtime's thread must not do.
        if let (Ok(runtime), workspace) = (Handle::try_current(), self.workspace.take()) {
            runtime.spawn_blocking(move || drop(workspace));
        }
    }
}

/// The state of one client.
pub(crate) struct Session {
    /// The allowed directories, once the client's roots have narrowed them. It is dropped before the workspace.
    narrowed: Mutex<Option<Scope>>,
    roots_are_outdated: AtomicBool,
    shared: Arc<Shared>,
}

impl Session {
    pub(crate) fn new(shared: Arc<Shared>) -> Session {
        Session { narrowed: Mutex::new(None), roots_are_outdated: AtomicBool::new(true), shared }
    }

    /// Returns the narrowed scope. The roots are requested within the call that needs them, so none runs without them.
    async fn scope(&self, client: &Peer<RoleServer>) -> CodedResult<Option<Scope>> {
        let mut narrowed = self.narrowed.lock().await;
        let has_roots = client.peer_info().is_some_and(|info| info.capabilities.roots.is_some());
        if has_roots && self.roots_are_outdated.swap(false, Ordering::Relaxed) {
            let found = self.apply_roots(client).await.map_err(|problem| {
                self.roots_are_outdated.store(true, Ordering::Relaxed);
                problem.context("Cannot apply the client's roots")
            })?;
            *narrowed = found.or(narrowed.take());
        }
        Ok(narrowed.clone())
    }

    #[expect(deprecated, reason = "roots are part of all protocol versions that are served")]
    async fn apply_roots(&self, client: &Peer<RoleServer>) -> CodedResult<Option<Scope>> {
        let roots: Vec<String> = match tokio::time::timeout(ROOTS_TIMEOUT, client.list_roots()).await {
            Ok(Ok(list)) if list.roots.len() > MAX_ROOTS => {
                return Err(error!(LimitExceeded, "there are more than {MAX_ROOTS}"));
            }
            Ok(Ok(list)) => list.roots.into_iter().map(|root| root.uri).collect(),
            Ok(Err(ServiceError::McpError(error))) if error.code == rmcp::model::ErrorCode::METHOD_NOT_FOUND => vec![],
            Ok(Err(error)) => return Err(CodedError::new(ErrorCode::Protocol, error)),
            Err(_) => return Err(error!(TimedOut, "the client did not list them")),
        };
        self.shared.run(move |workspace| workspace.scope.narrowed(&roots)).await?.map_err(CodedError::from)
    }

    async fn call(&self, request: CallToolRequestParams, client: &Peer<RoleServer>) -> CodedResult<Answer> {
        let narrowed = self.scope(client).await?;
        let call = move |workspace: &Workspace| {
            let scope = narrowed.as_ref().unwrap_or(&workspace.scope);
            let answer = tools::call(workspace, scope, &request.name, request.arguments.unwrap_or_default().into());
            if let Some(warning) = scope.fs.connection().and_then(|connection| connection.warning()) {
                workspace.control.report_warning(&warning);
            }
            // A file's error cannot say that the token has ended.
            if answer.as_ref().is_err_and(|error| error.code() == ErrorCode::PermissionDenied)
                && let Err(Refusal::Denied(reason)) = workspace.control.check()
            {
                return Err(CodedError::new(ErrorCode::PermissionDenied, reason));
            }
            answer
        };
        self.shared.run(call).await?
    }

    /// Answers a request about skills. They are not files of the volume, so the allowed directories do not limit them.
    async fn about_skills<T: DeserializeOwned>(
        &self,
        answer: impl FnOnce(&dyn Control) -> Result<Value, ErrorData> + Send + 'static,
    ) -> Result<T, ErrorData> {
        typed(self.shared.run(|workspace| answer(&*workspace.control)).await.map_err(skills::failed)??)
    }
}

impl ServerHandler for Session {
    fn get_info(&self) -> ServerConfig {
        ServerConfig::new(ServerCapabilities::builder().enable_tools().enable_resources().enable_skills().build())
            .with_server_info(Implementation::new("nexus", env!("CARGO_PKG_VERSION")))
    }

    /// Later versions have no sessions, and the server cannot ask for roots in them.
    fn supported_protocol_versions(&self) -> Cow<'static, [ProtocolVersion]> {
        Cow::Borrowed(ProtocolVersion::known_up_to(&ProtocolVersion::V_2025_11_25))
    }

    async fn list_tools(
        &self,
        _: Option<PaginatedRequestParams>,
        _: RequestContext<RoleServer>,
    ) -> Result<ListToolsResult, ErrorData> {
        let read_only = self.shared.workspace.as_ref().is_none_or(|workspace| workspace.read_only);
        typed(tools::describe(read_only)).map(ListToolsResult::with_all_items)
    }

    async fn call_tool(
        &self,
        request: CallToolRequestParams,
        context: RequestContext<RoleServer>,
    ) -> Result<CallToolResponse, ErrorData> {
        typed(tools::result(self.call(request, &context.peer).await)).map(CallToolResponse::Complete)
    }

    async fn list_resources(
        &self,
        _: Option<PaginatedRequestParams>,
        _: RequestContext<RoleServer>,
    ) -> Result<ListResourcesResult, ErrorData> {
        self.about_skills(skills::resources).await
    }

    async fn read_resource(
        &self,
        request: ReadResourceRequestParams,
        _: RequestContext<RoleServer>,
    ) -> Result<ReadResourceResponse, ErrorData> {
        self.about_skills(move |control| skills::read(control, &request.uri)).await.map(ReadResourceResponse::Complete)
    }

    async fn list_skills(
        &self,
        request: Option<PaginatedRequestParams>,
        _: RequestContext<RoleServer>,
    ) -> Result<ListSkillsResult, ErrorData> {
        self.about_skills(|control| skills::list(control, request.and_then(|request| request.cursor))).await
    }

    async fn get_skill(
        &self,
        request: GetSkillRequestParams,
        _: RequestContext<RoleServer>,
    ) -> Result<GetSkillResult, ErrorData> {
        self.about_skills(move |control| skills::get(control, &request.uri)).await
    }

    async fn on_roots_list_changed(&self, _: NotificationContext<RoleServer>) {
        self.roots_are_outdated.store(true, Ordering::Relaxed);
    }
}

fn typed<T: DeserializeOwned>(json: Value) -> Result<T, ErrorData> {
    serde_json::from_value(json).map_err(|error| ErrorData::internal_error(error.to_string(), None))
}
