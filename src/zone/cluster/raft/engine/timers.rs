//! Lets [`Quiescence`](crate::cluster::raft::Quiescence) start and stop openraft's timers.

use std::sync::Arc;
use std::time::Duration;

use openraft::Raft;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::machine::Machine;
use super::types::TypeConfig;
use crate::cluster::raft::quiescence::Timers;

/// The timers of one group.
pub(crate) struct RaftTimers {
    raft: Raft<TypeConfig, Machine>,
    runtime: Handle,
    /// How long a woken follower waits for its leader before the election timer restarts.
    grace: Duration,
    /// Counts timer switches, so that a delayed switch is dropped if another came in between.
    generation: Arc<Mutex<u64>>,
}

impl RaftTimers {
    /// Controls the timers of `raft`.
    pub(super) fn new(raft: Raft<TypeConfig, Machine>, runtime: Handle, grace: Duration) -> RaftTimers {
        RaftTimers { raft, runtime, grace, generation: Arc::default() }
    }

    fn switch(&self, on: bool) {
        let mut generation = self.generation.lock();
        *generation += 1;
        run_timers(&self.raft, on);
    }
}

/// Starts or stops both timers. openraft's `tick` covers only the heartbeats.
fn run_timers(raft: &Raft<TypeConfig, Machine>, on: bool) {
    raft.runtime_config().tick(on);
    raft.runtime_config().elect(on);
}

impl Timers for RaftTimers {
    fn stop(&self) {
        self.switch(false);
    }

    fn lead(&self) {
        self.switch(true);
        let raft = self.raft.clone();
        // Fails only if the group has stopped.
        self.runtime.spawn(async move { raft.trigger().heartbeat().await });
    }

    fn stand(&self) {
        self.switch(true);
        let raft = self.raft.clone();
        self.runtime.spawn(async move { raft.trigger().elect(true).await });
    }

    fn listen(&self) {
        let mut now = self.generation.lock();
        *now += 1;
        let (mine, generation, raft, grace) = (*now, self.generation.clone(), self.raft.clone(), self.grace);
        self.runtime.spawn(async move {
            tokio::time::sleep(grace).await;
            let generation = generation.lock();
            if *generation == mine {
                run_timers(&raft, true);
            }
        });
    }
}
