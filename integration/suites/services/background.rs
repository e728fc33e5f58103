//! [`Background`]: a command that runs while a case goes on.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Stdio};

use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{wait_until, without_credentials};

use super::TIMEOUT;
use super::fixture::Volume;

/// A running command. Dropping it kills it with SIGKILL.
pub struct Background {
    child: Child,
    output: PathBuf,
}

impl Background {
    /// Starts the program under test in the volume's root. A volume has one such command at a time.
    pub fn start(lab: &Lab, volume: &Volume, words: &[&str]) -> Check<Background> {
        let output = volume.outside("background.out");
        let (file, mut command) = (File::create(&output)?, without_credentials(&lab.binary));
        command.env("LC_ALL", "C");
        command.args(words).current_dir(&volume.root.0).stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        Ok(Background { child: command.spawn()?, output })
    }

    /// Waits until the command has printed `text`, and returns all that it has printed.
    pub fn await_text(&mut self, text: &str) -> Check<String> {
        let mut printed = String::new();
        wait_until(&format!("the command prints {text:?}"), TIMEOUT, || {
            let status = self.child.try_wait()?;
            printed = String::from_utf8_lossy(&fs::read(&self.output)?).into_owned();
            ensure!(printed.contains(text) || status.is_none(), "it has ended with {status:?}");
            Ok(printed.contains(text))
        })
        .during(format!("after {printed:?}"))?;
        Ok(printed)
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
