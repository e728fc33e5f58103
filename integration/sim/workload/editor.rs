//! The work on the files that all members change: competing saves, appends, and rows under a lock.

use std::io;

use nexus_sim_os as os;

use super::{DATABASE, LOG, Program, absolute};
use crate::cluster::files::{self, Method};
use crate::oracle::Attempt;
use crate::oracle::lines::{Addition, Rewrite, lines_of};
use crate::oracle::timeline::Need;
use crate::plan::up_to;

pub(super) fn notes(number: usize) -> String {
    format!("notes{number}.txt")
}

impl Program<'_> {
    fn new_line(&self) -> String {
        format!("line {} of {}", self.world.oracle.lock().next_serial(), self.name())
    }

    fn choose_notes(&mut self) -> String {
        notes(self.random.usize(..self.world.plan.habits.notes_count))
    }

    /// Reads a file, thinks, and saves it with one more line.
    pub(super) fn edit_notes(&mut self) {
        let path = self.choose_notes();
        let (fs, target) = (&self.daemon.fs, absolute(&path));
        let offline_at_read = self.daemon.offline_since();
        let read = os::now();
        let Some(text) = self.attempt(&format!("read {path}"), Need::Everything, || fs.read(&target)) else { return };
        std::thread::sleep(up_to(&mut self.random, self.world.plan.habits.max_thought));
        let line = self.new_line();
        let mut lines: Vec<String> = lines_of(&text).collect();
        lines.insert(self.random.usize(..=lines.len()), line.clone());
        let text = lines.join("\n") + "\n";
        self.world.oracle.lock().written_bytes += text.len() as u64;
        let save = self.draw_save();
        let what = format!("save {path} with \"{line}\" among {} ({save:?})", lines.len());
        let offline_at_save = self.daemon.offline_since();
        // Until the save has ended, the oracle assumes that the member is connected.
        let rewrite = Rewrite {
            read,
            lines: lines.into_iter().collect(),
            truncates: save.method == Method::Truncate,
            saved_offline: false,
            edited_offline: false,
        };
        let addition =
            Addition { path, line, attempt: Attempt::begin(self.member, save.syncs), rewrite: Some(rewrite) };
        // A strong zone refuses a save over an edit that the member has missed.
        let need = if self.world.plan.setup.topology.is_eventual() { Need::OwnDisk } else { Need::Everything };
        let index = self.add(&what, need, addition, || save.write(fs, &target, text.as_bytes()));
        if let Some(since) = self.daemon.offline_since()
            && let Some(rewrite) = &mut self.world.oracle.lock().lines.0[index].rewrite
        {
            rewrite.saved_offline = offline_at_save == Some(since);
            rewrite.edited_offline = offline_at_read == Some(since);
        }
    }

    pub(super) fn append(&mut self) {
        let (line, syncs) = (self.new_line(), self.draw_syncs());
        let text = format!("{line}\n");
        let what = format!("append \"{line}\" (syncs: {syncs})");
        let addition =
            Addition { path: LOG.to_owned(), line, attempt: Attempt::begin(self.member, syncs), rewrite: None };
        self.add(&what, Need::Everything, addition, || files::append(&self.daemon.fs, &absolute(LOG), &text, syncs));
    }

    pub(super) fn add_row(&mut self) {
        let line = self.new_line();
        let row = format!("{line}\n");
        let pause = up_to(&mut self.random, self.world.plan.habits.max_pause);
        let what = format!("add the row \"{line}\"");
        let addition =
            Addition { path: DATABASE.to_owned(), line, attempt: Attempt::begin(self.member, true), rewrite: None };
        self.add(&what, Need::Everything, addition, || {
            files::add_row(&self.daemon.fs, &absolute(DATABASE), &row, pause)
        });
    }

    /// Runs an operation that adds a line, and records it. Returns the index of the record.
    fn add(&self, what: &str, need: Need, addition: Addition, operation: impl FnOnce() -> io::Result<()>) -> usize {
        let index = {
            let mut oracle = self.world.oracle.lock();
            oracle.lines.0.push(addition);
            oracle.lines.0.len() - 1
        };
        let has_succeeded = self.attempt(what, need, operation).is_some();
        self.world.oracle.lock().lines.0[index].attempt.end(has_succeeded);
        index
    }

    /// Reads a file beside its editor, as grep or a watcher does.
    pub(super) fn search(&mut self) {
        let path = self.choose_notes();
        self.attempt(&format!("search {path}"), Need::Everything, || self.daemon.fs.read(absolute(&path)));
    }
}
