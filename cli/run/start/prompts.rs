//! [`Prompts`]: runs the socket and the filter through which steps begin, for as long as the sandbox exists.

use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;

use nexus_client::notice::warn;
use nexus_control::{RunSelector, calls};
use nexus_errors::CodedResult;
use nexus_sandbox::Monitor;
use nexus_sandbox::relay::secrets::Interceptor;
use parking_lot::Mutex;

use super::missing::Hints;
use super::session::Session;
use crate::located::Located;
use crate::machine::Machine;
use crate::plan::{Plan, PromptSource};
use crate::site::Site;
use crate::status::Denial;
use crate::steps::acp::{Filter, join};
use crate::steps::{Advice, MissedPrompts, Steps, socket};

const NO_HOOK: &str = "the agent has reported no prompt, so the timeline is split at pauses, and it was not told of undos. \
    Its hooks may be turned off, or it may not trust this folder";

#[derive(Default)]
pub(crate) struct Prompts {
    pub interceptor: Option<Arc<Interceptor>>,
    pub hints: Mutex<Hints>,
    filter: Option<Filter>,
    /// The thread that passes the command's output to the editor.
    output: Option<io::Result<JoinHandle<io::Result<()>>>>,
    missed: MissedPrompts,
    expects_hook: bool,
}

impl Prompts {
    pub(super) fn new(plan: &mut Plan) -> CodedResult<Prompts> {
        if plan.prompts != Some(PromptSource::Acp) {
            return Ok(Prompts { expects_hook: plan.expects_hook, ..Prompts::default() });
        }
        let (filter, streams) = Filter::new()?;
        plan.sandbox.streams.replace(Some(streams));
        Ok(Prompts { filter: Some(filter), ..Prompts::default() })
    }

    /// Returns once `ended` is readable.
    pub(super) fn serve(&mut self, site: &Site, session: &Session<'_>, monitor: &Monitor, ended: BorrowedFd<'_>) {
        let advice = RunAdvice { session, monitor, hints: &self.hints };
        let mut steps = Steps::new(site.volume(), session.run(), &advice);
        steps.interceptor = self.interceptor.as_deref();
        let serve_socket = || {
            if let Some(listener) = monitor.listener()
                && let Err(error) = socket::serve(listener, &steps, ended)
            {
                warn(&format!("the command can no longer add steps: {error}"));
            }
        };
        match self.filter.take() {
            None => serve_socket(),
            Some(filter) => {
                self.output = Some(std::thread::scope(|scope| {
                    std::thread::Builder::new().spawn_scoped(scope, serve_socket)?;
                    filter.run(Some(&steps), ended)
                }));
            }
        }
        self.missed = steps.finish();
    }

    /// Waits until the editor has the last output, and reports what has failed. Returns false if the filter has.
    pub(super) fn finish(self, run: Option<&Located>, notices: &mut Vec<String>) -> bool {
        // Without changes, there may have been no prompt.
        if self.expects_hook && !self.missed.has_hook_run && run.is_some_and(has_changed_files) {
            notices.push(NO_HOOK.to_owned());
        }
        notices.extend(self.missed.notice());
        let Some(output) = self.output else { return true };
        let result = output.and_then(join);
        if let Err(error) = &result {
            warn(&format!("--acp has cut the connection to the editor: {error}"));
        }
        result.is_ok()
    }
}

struct RunAdvice<'a> {
    session: &'a Session<'a>,
    monitor: &'a Monitor,
    hints: &'a Mutex<Hints>,
}

impl Advice for RunAdvice<'_> {
    fn take_denials(&self) -> Vec<Denial> {
        self.session.take_denials(self.monitor)
    }

    fn take_for_user(&self, prompt: &str) -> Vec<String> {
        let hints = self.hints.lock().at_prompt(prompt, &self.session.contacted(), &Machine::of_process());
        self.session.take_advice(hints)
    }

    fn check_folder(&self, dir: &Path) -> Option<String> {
        self.hints.lock().about_folder(dir, &Machine::of_process())
    }
}

fn has_changed_files(run: &Located) -> bool {
    let found = run.volume.call(calls::find_runs(RunSelector::Number(run.number))).unwrap_or_default();
    found.iter().filter_map(|run| run.changes).any(|changes| changes.files > 0)
}
