//! The new daemon's steps: open the volume, adopt the paused connections, report, and resume them once confirmed.
//!
//! Until then nothing may access a mount, which would not respond, or release anything, which the old binary needs if
//! this one fails. A failure therefore exits at once, without running destructors.

use std::fmt::Display;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Instant;

use nexus::data_dir::DataDir;
use nexus::{DiskFullPolicy, Volume};
use nexus_errors::{CodedResult, Context};
use nexus_fuse_transport::Transport;
use nexus_kernel::fs::FsOptions;
use nexus_kernel::util::text::printable;
use nexus_remote::SavedSession;
use nexus_server::gate;

use super::state::State;
use crate::adapter::readdir32::SUBSTITUTE_INOS;
use crate::daemon::events::{Event, SignalWatch};
use crate::daemon::failure::Failure;
use crate::daemon::mounts::Mounts;
use crate::daemon::plan::Plan;
use crate::daemon::running::Running;
use crate::daemon::runs;
use crate::daemon::startup::{self, Opened, Started};
use crate::mounting::link;
use crate::mounting::{self, MountOptions, MountSet, Mounted, SavedVolumeMount};
use crate::nested::{self, FirstMount};
use crate::restart::handover::Offer;
use crate::restart::{Outcome, Restarted, now, program, send};

/// A takeover that has not been confirmed yet.
pub(in crate::daemon) struct Takeover {
    parent: UnixStream,
    /// This is the old binary, after the new one has failed.
    is_fallback: bool,
    warnings: Vec<String>,
    gate: Option<gate::Closed>,
    sessions: Vec<SavedSession>,
}

impl Takeover {
    /// Receives the previous daemon's state, opens the volume, and adopts the mounts, which stay paused. Updates `plan`
    /// to log where that daemon did.
    pub(crate) fn begin(plan: &mut Plan) -> Result<(Takeover, Opened), Failure> {
        let connect = || program::parent_socket().and_then(|parent| Ok((program::receive::<Offer>(&parent)?, parent)));
        let (offer, parent) = connect().map_err(|error| Failure::System("reach the previous daemon", error))?;
        let is_fallback = offer.failure.is_some();
        let gate = gate::close(Instant::now());
        let mut takeover = Takeover { parent, is_fallback, warnings: Vec::new(), gate, sessions: Vec::new() };
        let state: State = takeover.require(offer.load_state());
        program::set_installed(offer.installed.0);
        if let Some(supervisor) = &state.supervisor {
            takeover.want(link::restore(supervisor));
        }
        SUBSTITUTE_INOS.restore(&state.substitute_inos);
        plan.log_to_file = state.log_to_file;
        let opened = takeover.open(plan, state);
        // The log file is open only now.
        if let Some(failure) = &offer.failure {
            tracing::warn!("{failure}; the old binary goes on");
        }
        Ok((takeover, opened))
    }

    /// Returns the value, or reports the error and exits.
    fn require<T>(&self, result: Result<T, impl Display>) -> T {
        result.unwrap_or_else(|problem| {
            tracing::warn!("cannot take over: {problem}");
            let _ = send(&self.parent, &Outcome::Err(problem.to_string()));
            std::process::exit(1)
        })
    }

    /// Like [`Takeover::require`], but the old binary goes on without the value, because nothing comes after it.
    pub(crate) fn want<T>(&mut self, result: Result<T, impl Display>) -> Option<T> {
        match result {
            Err(problem) if self.is_fallback => {
                tracing::error!("{problem}");
                self.warnings.push(problem.to_string());
                None
            }
            result => Some(self.require(result)),
        }
    }

    fn open(&mut self, plan: &Plan, state: State) -> Opened {
        let mut options = self.require(MountOptions::parse(&plan.config.options));
        let mut policy = options.room_policy(DiskFullPolicy::default());
        let mut verify_policy = options.verify_policy(nexus::content::VerifyPolicy::default());
        for remount in &state.remounts {
            let change = self.require(MountOptions::parse(&remount.options));
            if remount.is_plain {
                options = options.remounted(&change);
            }
            options.zone_timeout = change.zone_timeout.or(options.zone_timeout);
            options.zone_outage_fails = change.zone_outage_fails.or(options.zone_outage_fails);
            options.zone_async = change.zone_async.or(options.zone_async);
            options.zone_close = change.zone_close.or(options.zone_close);
            options.hard = change.hard.or(options.hard);
            policy = change.room_policy(policy);
            verify_policy = change.verify_policy(verify_policy);
        }
        let dir = self.require(DataDir::inherit(&plan.config.data, self.require(state.lock.duplicate())));
        let (events, receiver) = self.require(startup::begin(plan, &dir));
        let signals = self.require(SignalWatch::start(events.clone()));
        let listeners = self.want(startup::listen(&plan.extras, state.http, None)).unwrap_or_default();
        let fs_options = FsOptions { atime: options.atime_policy(), read_only: state.read_only, caching_client: true };
        let volume =
            Arc::new(self.require(Volume::resume(dir, &plan.config, &plan.extras.stores, fs_options, &state.fs)));
        volume.cache_manager().set_disk_full_policy(policy);
        volume.fs().set_hard(options.hard == Some(true));
        volume.gc().set_verify_policy(verify_policy);
        volume.fs().handover().restore(&state.fs, now().saturating_sub(state.saved_at));
        let (mounts, first) = self.adopt(&volume, &options, state, events);
        Opened {
            volume,
            started: Started { mounts, first, signals },
            receiver,
            listeners,
            made: false,
            notes: Vec::new(),
        }
    }

    fn adopt(
        &mut self,
        volume: &Arc<Volume>,
        options: &MountOptions,
        state: State,
        events: Sender<Event>,
    ) -> (Arc<Mounts>, Option<Arc<Mounted>>) {
        let fs = volume.fs();
        let services = volume.service_manager();
        let set = if state.mounts.is_empty() { MountSet::mountless(fs.clone()) } else { MountSet::new(fs.clone()) };
        let set = Arc::new(set.with_guards(services.owner_guards()));
        let adopt = |saved: SavedVolumeMount| {
            let target = saved.connection.target.0.clone();
            let view = saved.principal.as_ref().map(|principal| services.open_view(principal, None)).transpose();
            let adopt = || -> CodedResult<_> { Ok(set.adopt(saved, view?.as_ref(), options.readdir32)?) };
            adopt().with_context(|| format!("cannot take over {}", printable(&target)))
        };
        self.want(fs.handover().reopen_snapshots());
        let first =
            state.mounts.first().map(|saved| FirstMount { source: &saved.source, transport: Transport::Device });
        let mounts = Mounts::new(volume, set.clone(), first, options, events);
        // Before the mounts, whose handles may be in them.
        for bucket in mounts.attachments.handover().restore(&state.attachments) {
            self.want(bucket);
        }
        let mut saved_mounts = state.mounts.into_iter();
        let first = saved_mounts.next().map(|saved| self.require(adopt(saved)).mounted.clone());
        if first.is_some() {
            services.set_writer_probe(mounting::PlainMountProbe::new(&set));
        }
        if let Some(helper) = state.helper {
            self.require(set.adopt_helper(helper));
        }
        *mounts.remounts.lock() = state.remounts;
        // A view may need the zones' other members. As at a mount, a failure leaves the zones readable.
        if let Err(error) = mounts.zones.start_listening(None) {
            self.warnings.push(error.to_string());
        }
        for saved in saved_mounts {
            self.want(adopt(saved));
        }
        for (index, saved) in state.zones {
            self.want(mounts.nested.adopt(&mounts.zones, index, saved));
        }
        for saved in state.branches {
            self.want(mounts.branches.change().adopt(saved));
        }
        for (number, saved) in state.buckets {
            self.want(nested::adopt_bucket(&mounts.attachments, number, saved));
        }
        for saved in state.runs {
            let agent = printable(&saved.spec.agent).to_string();
            self.want(runs::adopt(&mounts, saved).with_context(|| format!("cannot take over the run of {agent}")));
        }
        self.sessions = state.sessions;
        self.want(fs.handover().reopen_snapshots());
        self.require(set.all().into_iter().try_for_each(|mount| mounts.watch(mount)));
        (mounts, first)
    }

    /// Keeps the previous daemon's clients waiting until their sessions are back. Call it before any socket is served.
    pub(crate) fn expect_clients(&mut self, running: &Running<'_>) {
        if !self.sessions.is_empty() {
            self.want(running.server.clients().expect_sessions());
        }
    }

    /// Reports that the daemon is ready, waits for the confirmation, and serves the mounts.
    pub(crate) fn finish(self, running: &Running<'_>, before_serving: impl FnOnce()) {
        let Running { volume, mounts, server, .. } = running;
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let warnings = self.warnings.clone();
        let ready = Outcome::Ok(Restarted { pid: std::process::id(), version, pause_ms: 0, warnings });
        self.require(send(&self.parent, &ready).and_then(|()| program::receive::<()>(&self.parent)));
        // The old binary can no longer return, so what it would have needed may be released from here on.
        server.clients().adopt(&self.sessions);
        volume.fs().handover().finish();
        before_serving();
        mounts.connections().iter().for_each(mounting::Connection::resume_adopted);
        server.clients().resume();
        drop(self.gate);
        mounts.set.finish_adopting();
        if let Err(problem) = mounts.zones.maintain() {
            tracing::error!("{problem}");
        }
        mounts.attachments.restore();
        tracing::info!("took over from the previous daemon");
    }
}
