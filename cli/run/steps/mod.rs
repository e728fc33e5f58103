//! The steps that begin inside a sandbox: at an agent's prompts, and at a command's checkpoints.
//!
//! ```text
//! nexus-fuse checkpoint --+
//! the agent's hook -------+--> socket --> Steps --> daemon
//! editor <--> acp <--> agent     acp -----^
//! ```
//!
//! The command never reaches the daemon. It can only send a label to `run`'s own process, which names the run itself.

pub(crate) mod acp;
pub(crate) mod hook;
mod json;
mod note;
mod rate;
pub(crate) mod socket;

use std::collections::BTreeSet;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use nexus_client::find::{self, Volume};
use nexus_control::format::count;
use nexus_control::{AddedStep, RunStatus, StepCause, StepNews, calls};
use nexus_errors::{CodedError, CodedResult, error};
use nexus_sandbox::relay::secrets::Interceptor;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags};

use self::rate::RateLimit;
use self::socket::{AddedCheckpoint, PromptReply};
use crate::status::Denial;

/// A prompt waits for the daemon, and agents give a hook as little as 30 seconds.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Together these leave part of a run's steps to its owner.
const MAX_CHECKPOINTS: u32 = 1000;
const MAX_PROMPTS: u32 = 2000;
/// The daemon shortens labels further.
const MAX_LABEL_CHARS: usize = 1000;

/// What a run has to tell at a prompt.
pub(crate) trait Advice: Sync {
    /// The denials since the last call, for the model.
    fn take_denials(&self) -> Vec<Denial>;
    /// The lines that no earlier call has returned.
    fn take_for_user(&self, prompt: &str) -> Vec<String>;
    /// Returns a warning if the command cannot work in a folder of its editor.
    fn check_folder(&self, dir: &Path) -> Option<String>;
}

/// Adds steps to one run on behalf of its command.
pub(crate) struct Steps<'a> {
    volume: &'a Volume,
    /// Missing in a workspace.
    run: Option<RunStatus>,
    advice: &'a dyn Advice,
    state: Mutex<State>,
    pub interceptor: Option<&'a Interceptor>,
}

struct State {
    /// Each has its own limit, so that a script's checkpoints cannot cost a prompt its step.
    checkpoints: RateLimit,
    prompts: RateLimit,
    missed: MissedPrompts,
    /// What the user or the model is still to be told.
    news: StepNews,
}

/// The prompts at which no step began.
#[derive(Default)]
pub(crate) struct MissedPrompts {
    /// Whether the hook has reported any prompt, missed or not.
    pub has_hook_run: bool,
    count: u64,
    reasons: BTreeSet<String>,
}

impl MissedPrompts {
    /// Returns a warning the first time that a reason occurs.
    fn add(&mut self, error: &CodedError) -> Option<String> {
        self.count += 1;
        let is_new = self.reasons.insert(error.to_string());
        is_new.then(|| format!("this prompt has no step of its own: {error}"))
    }

    pub(crate) fn notice(self) -> Option<String> {
        let reasons = Vec::from_iter(self.reasons).join("; ");
        (self.count > 0).then(|| format!("no step began at {}: {reasons}", count(self.count, "prompt")))
    }
}

impl<'a> Steps<'a> {
    pub(crate) fn new(volume: &'a Volume, run: Option<RunStatus>, advice: &'a dyn Advice) -> Self {
        let now = Instant::now();
        let state = State {
            checkpoints: RateLimit::new(MAX_CHECKPOINTS, now),
            prompts: RateLimit::new(MAX_PROMPTS, now),
            missed: MissedPrompts::default(),
            news: StepNews::default(),
        };
        Steps { volume, run, advice, state: Mutex::new(state), interceptor: None }
    }

    pub(crate) fn finish(self) -> MissedPrompts {
        self.state.into_inner().missed
    }

    fn number(&self) -> CodedResult<u64> {
        let run = self.run.as_ref().ok_or_else(|| error!(Unsupported, "a workspace has no steps or checkpoints"))?;
        Ok(run.number)
    }

    /// A user may paste the value of a secret into a prompt.
    fn redacted(&self, text: &str) -> String {
        let Some(interceptor) = self.interceptor else { return text.to_owned() };
        String::from_utf8_lossy(&interceptor.redacted(text.as_bytes())).into_owned()
    }

    fn checkpoint(&self, label: &str) -> CodedResult<AddedCheckpoint> {
        let run = self.number()?;
        self.state.lock().checkpoints.take(Instant::now())?;
        add_labelled_checkpoint(self.volume, run, &self.redacted(label), true)
    }

    /// Any process of the sandbox can claim that there was a prompt, so the rate is limited.
    fn prompt_from_hook(&self, label: &str, conversation: &str) -> PromptReply {
        self.state.lock().missed.has_hook_run = true;
        let allowed = self.state.lock().prompts.take(Instant::now());
        match allowed {
            Ok(()) => PromptReply {
                warning: self.prompt(label),
                note: self.take_note(conversation),
                advice: self.take_for_user(label),
            },
            Err(error) => PromptReply { warning: self.state.lock().missed.add(&error), ..PromptReply::default() },
        }
    }

    /// A note asks the daemon too, so it counts as a prompt. Beyond the rate it waits for the next one.
    fn note_for_hook(&self, conversation: &str) -> PromptReply {
        self.state.lock().missed.has_hook_run = true;
        let is_allowed = self.state.lock().prompts.take(Instant::now()).is_ok();
        PromptReply { note: if is_allowed { self.take_note(conversation) } else { None }, ..PromptReply::default() }
    }

    /// Begins a step. A failure does not hold up the prompt, and may give a warning.
    fn prompt(&self, text: &str) -> Option<String> {
        let added =
            self.number().and_then(|run| add_step(self.volume, run, StepCause::Prompt, &self.redacted(text), true));
        if let Err(error) = added {
            return self.state.lock().missed.add(&error);
        }
        match self.number().and_then(|run| self.volume.call_within(calls::take_news(run), TIMEOUT)) {
            Ok(StepNews { notices, held, destroyed }) => {
                let news = &mut self.state.lock().news;
                news.notices.extend(notices);
                news.held.extend(held);
                news.destroyed.extend(destroyed);
                None
            }
            Err(error) => Some(format!("cannot tell what the last step has held or destroyed: {error}")),
        }
    }

    /// The lines that the user has not been shown yet.
    fn take_for_user(&self, prompt: &str) -> Vec<String> {
        let notices = std::mem::take(&mut self.state.lock().news.notices);
        [notices, self.advice.take_for_user(prompt)].concat()
    }

    /// What has been undone, destroyed, held or denied since the last note.
    fn take_note(&self, conversation: &str) -> Option<String> {
        let mut paragraphs = Vec::new();
        // After a failure, the next note has these undos.
        if let Some(run) = &self.run
            && let Ok(undos) = self.volume.call_within(calls::take_undos(run.number, label(conversation)), TIMEOUT)
        {
            paragraphs.extend(note::about_undos(&undos, &run.directory.0));
        }
        if let Some(run) = &self.run {
            let news = &mut self.state.lock().news;
            paragraphs.extend(note::about_destroyed(&std::mem::take(&mut news.destroyed), &run.directory.0));
            paragraphs.extend(note::about_held(&std::mem::take(&mut news.held), &run.directory.0));
        }
        paragraphs.extend(note::about_denials(&self.advice.take_denials()));
        (!paragraphs.is_empty()).then(|| paragraphs.join("\n\n"))
    }
}

/// Adds a checkpoint to a run, with a label for the step that begins there.
pub fn add_labelled_checkpoint(
    volume: &Volume,
    run: u64,
    label: &str,
    from_inside: bool,
) -> CodedResult<AddedCheckpoint> {
    let added = add_step(volume, run, StepCause::Checkpoint, label, from_inside)?;
    let checkpoint = added.checkpoint.ok_or_else(|| error!(Protocol, "the checkpoint has got no number"))?;
    Ok(AddedCheckpoint { run, checkpoint })
}

fn add_step(volume: &Volume, run: u64, cause: StepCause, text: &str, from_inside: bool) -> CodedResult<AddedStep> {
    let timeout = if cause == StepCause::Prompt { TIMEOUT } else { find::STEP_TIMEOUT };
    volume.call_within(calls::add_step(run, cause, label(text), from_inside), timeout)
}

/// The start of a text, short enough for a request.
fn label(text: &str) -> String {
    text.trim().chars().take(MAX_LABEL_CHARS).collect()
}

/// Waits for input. Returns false once the sandbox has ended, which makes `ended` readable.
fn wait_for_input(input: &impl AsFd, ended: BorrowedFd<'_>) -> std::io::Result<bool> {
    let mut polled = [PollFd::new(input, PollFlags::IN), PollFd::new(&ended, PollFlags::IN)];
    rustix::io::retry_on_intr(|| rustix::event::poll(&mut polled, None))?;
    let [_, ended] = polled;
    Ok(ended.revents().is_empty())
}
