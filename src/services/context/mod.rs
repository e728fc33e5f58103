//! [`Contexts`]: resolves the inputs of agents from manifests. docs/guide/context.md has the format.
//!
//! A [`manifest`] is checked once. Each resolution takes a [`snapshot`], and runs the sources on it in parallel.

mod dispatch;
mod files;
mod manifest;
mod output;
mod paths;
mod snapshot;
mod sources;
mod template;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use nexus_kernel::Error as KernelError;
use parking_lot::Mutex;

use crate::api::context::{Lock, ManifestSource};
use crate::api::{Bundle, RawPath};
use crate::db::to_json;
use crate::error::{Error, Result, invalid, refused};
use crate::host::MountMap;
use crate::parts::Parts;
use crate::registry::{Context, Metric, Service};
use crate::search::SearchIndex;
use crate::tasks::{Confinement, Task};
use crate::util::Worker;

use manifest::{Manifest, Source};
use output::Output;
use paths::Pattern;
use snapshot::Snapshot;
use sources::{Reading, Resolution};

pub(crate) const NAME: &str = "context";

/// The variable that every manifest has.
const AGENT_ID: &str = "agent.id";
/// The only file of a pinned manifest.
const PINNED: &str = "manifest.json";

/// The values of a manifest's variables, by names such as `event.path`.
pub(crate) type Variables = std::collections::BTreeMap<String, RawPath>;

/// What other services can ask of manifests.
pub(crate) trait ContextResolver: Send + Sync {
    /// Checks a manifest that will get these variables, and returns it with its scripts, in the form to store. Its paths
    /// are those that the caller sees.
    fn pin(&self, source: &ManifestSource, variables: &[&str], mounts: &MountMap) -> Result<Bundle>;

    /// Resolves a pinned manifest with a task's rights. The digest of the result is that of the context. A variable that
    /// is an absolute path is one that the task's command sees.
    fn resolve(
        &self,
        manifest: &Bundle,
        rights: &Confinement,
        task: &Task,
        variables: &Variables,
        may_continue: &(dyn Fn() -> bool + Sync),
    ) -> Result<Bundle>;
}

/// Resolves manifests. It stores nothing: the caller keeps the result.
pub(crate) struct Contexts {
    parts: Parts,
    search: Arc<dyn SearchIndex>,
    is_running: AtomicBool,
    resolved: AtomicU64,
    failed: AtomicU64,
    sweeper: Mutex<Option<Worker>>,
}

impl ContextResolver for Contexts {
    fn pin(&self, source: &ManifestSource, variables: &[&str], mounts: &MountMap) -> Result<Bundle> {
        let mut bundle = Bundle::default();
        bundle.add(PINNED, false, to_json(&Manifest::new(source, variables, mounts)?)?);
        Ok(bundle)
    }

    fn resolve(
        &self,
        manifest: &Bundle,
        rights: &Confinement,
        task: &Task,
        variables: &Variables,
        may_continue: &(dyn Fn() -> bool + Sync),
    ) -> Result<Bundle> {
        let manifest = serde_json::from_slice(manifest.get(PINNED).unwrap_or_default());
        let manifest = manifest.map_err(|error| refused!(Damaged, "cannot read the pinned manifest: {error}"))?;
        self.resolve_at(&manifest, rights, task, variables, None, may_continue)
    }
}

impl Contexts {
    pub(crate) fn new(parts: Parts, search: Arc<dyn SearchIndex>) -> Arc<Contexts> {
        let (resolved, failed) = Default::default();
        Arc::new(Contexts { parts, search, is_running: false.into(), resolved, failed, sweeper: Mutex::default() })
    }

    /// Resolves a manifest against a named snapshot, or else against a new one.
    fn resolve_at(
        &self,
        manifest: &Manifest,
        rights: &Confinement,
        task: &Task,
        variables: &Variables,
        snapshot: Option<&str>,
        may_continue: &(dyn Fn() -> bool + Sync),
    ) -> Result<Bundle> {
        let resolve = || {
            let (principal, mut variables) = (task.author.as_ref().unwrap_or(&task.identity.name), variables.clone());
            let name = principal.split_once(':').map_or(&**principal, |(_, name)| name);
            variables.insert(AGENT_ID.into(), RawPath(name.into()));
            let maps = (rights.paths(&self.parts.tree)?, rights.mounts(&self.parts.tree)?);
            let expand = |source: &Source| source.paths.iter().map(|path| path.expand(&variables, &maps)).collect();
            let patterns: Vec<Result<Vec<_>>> = manifest.sources.iter().map(expand).collect();
            let all: Vec<_> = patterns.iter().flatten().flatten().collect();
            let resolution = Resolution {
                snapshot: Snapshot::open(&self.parts, rights, task, snapshot, &all)?,
                search: &self.search,
                variables,
                may_continue: &|| self.is_running.load(Ordering::SeqCst) && may_continue(),
                failure: OnceLock::new(),
                listed: Mutex::default(),
            };
            read_all(&resolution, manifest.sources.iter().zip(patterns))
        };
        let resolved = resolve();
        if resolved.is_ok() { &self.resolved } else { &self.failed }.fetch_add(1, Ordering::Relaxed);
        resolved
    }
}

/// Runs each source on a thread of its own, and joins their files and the lock file.
fn read_all<'a>(
    resolution: &Resolution<'_>,
    sources: impl Iterator<Item = (&'a Source, Result<Vec<Pattern>>)>,
) -> Result<Bundle> {
    let read = |source: &Source, patterns: Result<Vec<Pattern>>| {
        let (reading, mut output) = (Reading::new(resolution, source), Output::new(source));
        match patterns.and_then(|patterns| reading.run(&patterns, &mut output)) {
            Ok(()) => return output,
            Err(error) if !source.spec.required => return Output::failed(source, &error),
            // The scheduler tells these from the failures that count against a job's retries.
            Err(error @ (Error::Store(_) | Error::Volume(KernelError::Unavailable(_)))) => resolution.fail(error),
            Err(error) => resolution.fail(error.context(format!("context source {}", source.name()))),
        }
        output
    };
    let outputs: Vec<_> = std::thread::scope(|scope| {
        let read = &read;
        let spawn = |(source, patterns)| {
            let spawned =
                std::thread::Builder::new().name(NAME.into()).spawn_scoped(scope, move || read(source, patterns));
            spawned
                .map_err(|error| resolution.fail(KernelError::from_io("start a source's thread", &error).into()))
                .ok()
        };
        let threads: Vec<_> = sources.filter_map(spawn).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    });
    resolution.check()?;
    let (mut bundle, mut lock) = (Bundle::default(), Lock { version: 1, sources: Vec::new() });
    for Output { files, locked, .. } in outputs {
        bundle.0.extend(files.0);
        lock.sources.push(locked);
    }
    let lock = serde_json::to_string_pretty(&lock).map_err(|error| invalid!("{error}"))?;
    bundle.add(Lock::FILE, false, lock + "\n");
    Ok(bundle)
}

impl Service for Contexts {
    fn name(&self) -> &str {
        NAME
    }

    fn summary(&self) -> &str {
        "resolves the inputs of agents from manifests"
    }

    fn needs(&self) -> &[&str] {
        &[crate::namespaces::Namespaces::NAME]
    }

    /// Removing a branch may wait for a quorum, so a thread does it.
    fn start(&self, _: &Context) -> nexus_kernel::Result<()> {
        let tasks = self.parts.tasks.clone();
        *self.sweeper.lock() = Some(Worker::spawn(NAME, move |_| {
            if let Err(error) = tasks.sweep() {
                tracing::debug!("cannot remove the temporary branches of an earlier daemon: {error}");
            }
        })?);
        self.is_running.store(true, Ordering::SeqCst);
        Ok(())
    }

    fn stop(&self) {
        self.is_running.store(false, Ordering::SeqCst);
        self.sweeper.lock().take();
    }

    fn metrics(&self) -> Vec<Metric> {
        let counter = |name, help, value: &AtomicU64| Metric {
            name,
            help,
            is_counter: true,
            value: value.load(Ordering::Relaxed),
        };
        vec![
            counter("nexus_contexts_resolved_total", "Manifests that this daemon has resolved.", &self.resolved),
            counter("nexus_context_failures_total", "Manifests that this daemon could not resolve.", &self.failed),
        ]
    }
}
