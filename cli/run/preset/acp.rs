//! [`AcpWords`]: recognises a command that speaks the Agent Client Protocol.

use std::ffi::OsString;

use serde::{Deserialize, Serialize};

pub(crate) const ACP_IS_ON: &str = "the agent speaks the Agent Client Protocol, so --acp is on: it cannot have the editor change \
    files or run commands outside the sandbox. --no-acp turns that off";
const ACP_IS_OFF: &str = "with --no-acp, the agent can have the editor change files and run commands outside the \
    sandbox, and `undo` misses those";

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct AcpWords {
    pub(super) program: String,
    pub(super) words: Vec<String>,
    pub(super) prompt_arguments: Vec<String>,
}

impl AcpWords {
    /// `flag` is the choice of `--acp` or `--no-acp`.
    pub(crate) fn needs_filter(&self, command: &[OsString], flag: Option<bool>, warnings: &mut Vec<String>) -> bool {
        let speaks_acp = self.speaks_acp(command);
        match flag {
            None if speaks_acp => warnings.push(ACP_IS_ON.to_owned()),
            Some(false) if speaks_acp => warnings.push(ACP_IS_OFF.to_owned()),
            _ => {}
        }
        flag.unwrap_or(speaks_acp)
    }

    /// Whether a command has one of the words before any prompt: as its program, an npm package or an argument.
    fn speaks_acp(&self, command: &[OsString]) -> bool {
        let mut has_program = false;
        for (index, word) in command.iter().enumerate() {
            let mut name = word.to_str().unwrap_or_default().trim_end_matches("=true");
            if self.prompt_arguments.iter().any(|argument| argument == name) {
                break;
            }
            has_program |= name.contains(&self.program);
            if index == 0 || name.starts_with('@') {
                name = name.rsplit('/').next().unwrap_or(name);
            }
            let without_version = name.split('@').next().unwrap_or(name);
            // `ls acp` starts no agent.
            if (index == 0 || has_program || name.contains('-'))
                && self.words.iter().any(|known| known == without_version)
            {
                return true;
            }
        }
        false
    }
}
