//! [`NamespaceManager`]: each principal's view, in which what it may not read does not exist.

mod ancestors;
mod copies;
mod delegation;
mod dispatch;
mod edits;
pub(crate) mod git_guard;
pub(crate) mod guard;
mod hard_links;
mod layer;
mod open_files;
mod place;
mod policy;
mod quota;
mod records;
mod rights;
mod rules;
mod saved;
mod session;
mod viewpoint;
mod why;

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use nexus_kernel::model::Author;
use nexus_kernel::vfs::{AttachedFileSystems, Layer, MountTable};
use nexus_kernel::{Error as KernelError, FileId, FileSystem, NexusFs, ZoneIndex};
use parking_lot::Mutex;

use crate::agents::{AgentRegistry, Agents, store};
use crate::api::{Connection, Containment};
use crate::db::{Db, Revision};
use crate::error::{Result, invalid};
use crate::event_log::EventLog;
use crate::host::Host;
use crate::principal::Principal;
use crate::rebac::Rebac;
use crate::registry::{Context, Metric, Service, ServiceRegistry};
use crate::stack::Stack;
use crate::tasks::Task;
use crate::tracked::Tracked;
use crate::tree::Tree;
use crate::util::Worker;

pub(crate) use dispatch::begin_run;
pub use dispatch::{RunStart, StartedRun};
pub use edits::{Edit, EditKind, EntryName, ShownName, ViewNames};
use policy::Policy;
pub use rights::ViewRights;
pub use rules::escape;
pub(crate) use rules::{RuleState, Rules};
pub use saved::{SavedView, ViewState};
pub(crate) use session::ViewSession;
pub(crate) use viewpoint::Viewpoint;

/// The interval between the heartbeats of agents whose run has a view.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// The protocol of views and of the rights behind them.
///
/// Implementors guarantee that:
///
/// - what a principal may not read does not exist in its view, and an agent never has more rights than its owner;
/// - an open view follows changes of rights, and denies what it cannot confirm, while a [`Viewpoint`] stays as it was;
/// - a view stays closed once its run has ended, or a service that it needs has been unloaded.
pub(crate) trait NamespaceManager: Send + Sync {
    /// Returns a principal's rights as they are now.
    fn viewpoint(&self, principal: &Principal) -> Result<Viewpoint>;
    /// Returns the rights of a task on the live files, as they are now.
    fn task_viewpoint(&self, task: &Task) -> Result<Viewpoint>;
    /// Adds a layer to the views that are opened from now on.
    fn extend_views(&self, extension: Weak<dyn ViewExtension>);
    /// Opens the view of a principal, or that of one `run` of an agent.
    fn open(&self, principal: Principal, run: Option<u64>, registry: &ServiceRegistry) -> Result<View>;
    /// Has the view of the agent's next run show a directory of the host.
    fn track(&self, agent: &str, tracked: Option<Tracked>);
    /// Opens the view of a task.
    fn open_task(&self, task: &Task, registry: &ServiceRegistry) -> Result<View>;
    /// Closes the views of a run, and records its end.
    fn end_run(&self, agent: &str, generation: u64) -> Result<()>;
}

/// Opens views.
pub(crate) struct Namespaces {
    this: Weak<Namespaces>,
    host: Arc<dyn Host>,
    db: Arc<Db>,
    revision: Arc<Revision>,
    log: Arc<dyn EventLog>,
    rebac: Arc<Rebac>,
    agents: Arc<dyn AgentRegistry>,
    sessions: Mutex<Vec<Weak<ViewSession>>>,
    extensions: Mutex<Vec<Weak<dyn ViewExtension>>>,
    /// The tracked directory of each agent whose run has no view yet.
    tracked: Mutex<HashMap<String, Tracked>>,
    denials: AtomicU64,
    worker: Mutex<Option<Worker>>,
}

/// A built-in service that has a layer in every view, also in those that are opened before it is loaded.
pub(crate) trait ViewExtension: Send + Sync {
    fn layer(self: Arc<Self>, session: &Arc<ViewSession>) -> Option<Box<dyn Layer>>;

    /// A layer around all others, for a front end that serves the directory `top`.
    fn outer_layer(self: Arc<Self>, _session: &Arc<ViewSession>, _top: FileId) -> Option<Box<dyn Layer>> {
        None
    }
}

/// The view of a user or agent, ready to be served.
pub struct View {
    session: Arc<ViewSession>,
    /// The layers of other services.
    layers: Vec<Box<dyn Layer>>,
    extensions: Vec<Arc<dyn ViewExtension>>,
    /// Whether a service of another crate has a layer, whose answers may change at any time.
    has_foreign_layers: bool,
    holder: Option<Box<dyn guard::Holder>>,
    quota_bytes: Option<u64>,
    ledger: Arc<Mutex<quota::Ledger>>,
}

impl View {
    /// Limits the bytes that can be added through the view.
    pub fn with_quota(self, quota_bytes: Option<u64>) -> View {
        View { quota_bytes, ..self }
    }

    /// Has [`View::wrap`] add a layer for held changes.
    pub fn with_holder(self, holder: Box<dyn guard::Holder>) -> View {
        View { holder: Some(holder), ..self }
    }

    /// Sets who hears of the view's changes. Only the first call has an effect.
    pub fn observe(&self, observer: Arc<dyn crate::steps::ChangeObserver>) {
        let _ = self.session.observer.set(observer);
    }

    /// What the view's run holds.
    pub fn holding(&self) -> Result<crate::api::Holding> {
        let viewpoint = self.session.viewpoint()?;
        let limits = match &self.session.task {
            Some(task) => task.limits.last(),
            None => viewpoint.policy.agents.first().and_then(|agent| agent.record.run.as_ref()?.limits.as_ref()),
        };
        let mut holding = limits.map(|limits| limits.holding.clone()).unwrap_or_default();
        // A mask shows a part of its file, which the run above this one may hide.
        if viewpoint.policy.rules.is_nested {
            holding.masked.clear();
        }
        Ok(holding)
    }

    /// The file system below the view must be a handle of this author's, from
    /// [`NexusFs::new_mount_as`](nexus_kernel::NexusFs::new_mount_as).
    pub fn author(&self) -> Author {
        self.session.author.clone()
    }

    pub(crate) fn session(&self) -> &Arc<ViewSession> {
        &self.session
    }

    pub(crate) fn has_foreign_layers(&self) -> bool {
        self.has_foreign_layers
    }

    /// Compares each decision that the view would reuse with a fresh one, and returns their number. For tests, which must
    /// change nothing meanwhile.
    pub fn verify_records(&self) -> Result<usize> {
        self.session.viewpoint()?.verify_records(&self.session.fresh_viewpoint()?)
    }

    /// What a restart must carry over.
    pub fn state(&self) -> ViewState {
        ViewState { session: self.session.clone(), ledger: self.ledger.clone() }
    }

    /// Starts following the view's rights. Returns `None` if its answers must not be cached.
    pub fn rights(&self) -> Option<ViewRights> {
        if self.has_foreign_layers { None } else { ViewRights::follow(self.session.clone()) }
    }

    /// Tells which names the view shows. Returns `None` if further layers may hide others.
    pub fn names(&self) -> Option<ViewNames> {
        if self.has_foreign_layers { None } else { Some(ViewNames(self.session.clone())) }
    }

    /// The directory of the host that the view shows, if any.
    pub fn tracked(&self) -> Option<&Tracked> {
        self.session.tree.tracked()
    }

    /// The file systems that the view's mount table must have in place of the volume's buckets, if any.
    pub fn attached(&self) -> Option<Arc<AttachedFileSystems>> {
        self.tracked().map(|tracked| tracked.attached.clone())
    }

    /// The network rules and resource limits of its principal, all of which apply.
    pub(crate) fn containment(&self) -> Result<Vec<Containment>> {
        Ok(self.session.viewpoint()?.containment())
    }

    /// Records a connection that the view's command has made or was denied.
    pub fn record_connection(&self, connection: &Connection) -> Result<()> {
        self.session.record_connection(connection)
    }

    /// The branch that the view shows in place of its directory, if any.
    pub fn branch(&self) -> Option<ZoneIndex> {
        self.session.tree.branch()
    }

    /// Returns the part of `base` that is below `dir`, a path from the volume's root, as the principal sees it, and the id
    /// of that directory.
    pub fn wrap(&self, base: Arc<dyn FileSystem>, dir: &Path) -> Result<(Arc<dyn FileSystem>, FileId)> {
        let mut stack = self.layers_below_holder(dir, self.holder.is_some())?;
        if let Some(holder) = &self.holder {
            stack.owned.push(holder.layer(guard::ViewGuard::new(self, base.clone(), stack.root())?)?);
        }
        Ok((stack.build(base), stack.root()))
    }

    /// Returns the files of `volume` and its zones, without attached buckets, as a base for the view's [`Stack`].
    pub fn base(&self, volume: &NexusFs) -> Arc<dyn FileSystem> {
        Arc::new(MountTable::new(Arc::new(volume.new_mount_as(self.author())), Arc::default()))
    }

    /// Returns the layers that show `dir`, a path from the volume's root, as the principal sees it.
    pub fn stack(&self, dir: &Path) -> Result<Stack<'_>> {
        self.layers_below_holder(dir, false)
    }

    fn layers_below_holder(&self, dir: &Path, lists_secrets: bool) -> Result<Stack<'_>> {
        let root = self.session.tree.resolve(dir)?;
        if !root.inode.is_dir() {
            return Err(KernelError::NotDirectory.into());
        }
        let root = root.node;
        let extensions = self.extensions.iter().cloned();
        let mut owned: Vec<_> = extensions.filter_map(|extension| extension.outer_layer(&self.session, root)).collect();
        owned.push(Box::new(layer::ViewLayer { session: self.session.clone(), root, lists_secrets }));
        if let Some(limit_bytes) = self.quota_bytes {
            owned.push(Box::new(quota::QuotaLayer { limit_bytes, ledger: self.ledger.clone() }));
        }
        Ok(Stack { borrowed: self.layers.iter().map(|layer| &**layer as &dyn Layer).collect(), owned, root })
    }

    /// Returns the function to call when the view is no longer served. It closes the view, and ends its run.
    pub fn closer(&self) -> impl FnOnce() + Send + 'static {
        let session = self.session.clone();
        move || session.close()
    }
}

impl Namespaces {
    pub(crate) const NAME: &str = "namespaces";

    pub(crate) fn new(
        host: Arc<dyn Host>,
        db: Arc<Db>,
        revision: Arc<Revision>,
        log: Arc<dyn EventLog>,
        rebac: Arc<Rebac>,
        agents: Arc<dyn AgentRegistry>,
    ) -> Arc<Namespaces> {
        Arc::new_cyclic(|this| Namespaces {
            this: this.clone(),
            host,
            db,
            revision,
            log,
            rebac,
            agents,
            sessions: Mutex::default(),
            extensions: Mutex::default(),
            tracked: Mutex::default(),
            denials: AtomicU64::new(0),
            worker: Mutex::default(),
        })
    }

    fn policy(&self, principal: &Principal, task: Option<&Task>) -> Result<Policy> {
        Policy::load(&mut self.db.read()?, &self.rebac, principal, task)
    }

    fn open_session(
        &self,
        principal: Principal,
        run: Option<u64>,
        task: Option<Task>,
        registry: &ServiceRegistry,
    ) -> Result<View> {
        let (mut layers, mut needs) = (Vec::new(), vec![registry.watch(Namespaces::NAME)]);
        for service in registry.loaded() {
            if let Some(layer) = service.layer(&principal.to_string()) {
                needs.push(registry.watch(service.name()));
                layers.push(layer);
            }
        }
        let (this, has_foreign_layers) = (self.this.upgrade().ok_or(KernelError::Stale)?, !layers.is_empty());
        let session = Arc::new(ViewSession::open(this, principal, run, task, needs)?);
        let extensions: Vec<_> = self.extensions.lock().iter().filter_map(Weak::upgrade).collect();
        layers.extend(extensions.iter().cloned().filter_map(|extension| extension.layer(&session)));
        let mut sessions = self.sessions.lock();
        sessions.retain(|session| session.strong_count() > 0);
        sessions.push(Arc::downgrade(&session));
        Ok(View {
            session,
            layers,
            extensions,
            has_foreign_layers,
            holder: None,
            quota_bytes: None,
            ledger: Arc::default(),
        })
    }

    fn open_sessions(&self) -> Vec<Arc<ViewSession>> {
        let all: Vec<_> = self.sessions.lock().iter().filter_map(Weak::upgrade).collect();
        all.into_iter().filter(|session| session.is_open()).collect()
    }

    fn send_heartbeats(&self) -> Result<()> {
        let sessions = self.open_sessions();
        let running: BTreeSet<_> = sessions.iter().filter_map(|session| session.running_agent()).collect();
        if running.is_empty() {
            return Ok(());
        }
        self.db.transact(|sql| running.iter().try_for_each(|name| store::set_heartbeat(sql, name)))?;
        for session in &sessions {
            if let Some(name) = session.running_agent()
                && session.is_open()
            {
                self.agents.renew_run(name, session.author.generation);
            }
        }
        Ok(())
    }
}

impl NamespaceManager for Namespaces {
    fn viewpoint(&self, principal: &Principal) -> Result<Viewpoint> {
        let policy = if *principal == Principal::Owner { Policy::unlimited() } else { self.policy(principal, None)? };
        Ok(Viewpoint::new(policy, Tree::new(self.host.clone()), Arc::default()))
    }

    fn task_viewpoint(&self, task: &Task) -> Result<Viewpoint> {
        let policy = self.policy(&task.identity.principal()?, Some(task))?;
        if policy.id != task.identity.id {
            return Err(task.identity.removed());
        }
        for agent in &policy.agents {
            agent.check_active(self.db.clock())?;
        }
        Ok(Viewpoint::new(policy, Tree::new(self.host.clone()), Arc::default()))
    }

    fn extend_views(&self, extension: Weak<dyn ViewExtension>) {
        self.extensions.lock().push(extension);
    }

    fn open(&self, principal: Principal, run: Option<u64>, registry: &ServiceRegistry) -> Result<View> {
        if principal == Principal::Owner {
            return Err(invalid!("the volume's owner has no view").hint("mount it without --as"));
        }
        self.open_session(principal, run, None, registry)
    }

    fn track(&self, agent: &str, tracked: Option<Tracked>) {
        let mut all = self.tracked.lock();
        all.remove(agent);
        all.extend(tracked.map(|tracked| (agent.to_owned(), tracked)));
    }

    fn open_task(&self, task: &Task, registry: &ServiceRegistry) -> Result<View> {
        self.open_session(task.identity.principal()?, None, Some(task.clone()), registry)
    }

    fn end_run(&self, agent: &str, generation: u64) -> Result<()> {
        let author = Author { principal: Principal::Agent(agent.to_owned()).to_string(), generation };
        let mut views: Vec<_> = self.sessions.lock().iter().filter_map(Weak::upgrade).collect();
        views.retain(|session| session.author == author && generation > 0);
        views.iter().for_each(|session| session.close());
        if views.is_empty() { self.agents.end_run(agent, generation) } else { Ok(()) }
    }
}

impl Service for Namespaces {
    fn name(&self) -> &str {
        Namespaces::NAME
    }

    fn summary(&self) -> &str {
        "the views of users and agents"
    }

    fn needs(&self) -> &[&str] {
        &[Rebac::NAME, Agents::NAME]
    }

    fn start(&self, _: &Context) -> nexus_kernel::Result<()> {
        let this = self.this.upgrade().ok_or(KernelError::Stale)?;
        *self.worker.lock() = Some(Worker::spawn(Namespaces::NAME, move |stop| {
            while stop.sleep(HEARTBEAT_INTERVAL) {
                if let Err(error) = this.send_heartbeats() {
                    tracing::debug!("cannot record the heartbeats of runs: {error}");
                }
            }
        })?);
        Ok(())
    }

    fn stop(&self) {
        self.worker.lock().take();
    }

    fn metrics(&self) -> Vec<Metric> {
        let (views, denials) = (self.open_sessions().len() as u64, self.denials.load(Ordering::Relaxed));
        vec![
            Metric { name: "nexus_views", help: "Open views of users and agents.", is_counter: false, value: views },
            Metric {
                name: "nexus_access_denials_total",
                help: "File operations that a view has denied.",
                is_counter: true,
                value: denials,
            },
        ]
    }
}
