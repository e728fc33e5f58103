//! Checks the ref updates at the start of a push, as gitprotocol-pack(5) defines them.
//!
//! Each is a packet: its length in four hexadecimal digits, and `OLD-ID NEW-ID REF`. The first also has the client's
//! capabilities, after a NUL. The packet `0000` ends the list, and the objects follow.

use super::denial::Denial;
use super::settings::PushRule;

const UNREADABLE: Denial = Denial::Unclassified("it is not a plain, unsigned push");
const LENGTH_BYTES: usize = 4;
const FLUSH: &[u8] = b"0000";
const MAX_REF_BYTES: usize = 1024;
/// This much fits in a packet of either kind of side band.
const SIDE_BAND_BYTES: usize = 990;

#[derive(Default)]
pub(super) struct Push {
    updates: Vec<Update>,
    capabilities: String,
    parsed_bytes: usize,
}

struct Update {
    name: String,
    is_deletion: bool,
}

impl Push {
    /// Reads on in `body`, which has grown since the last call. Returns whether the list is complete.
    pub(super) fn parse(&mut self, body: &[u8]) -> Result<bool, Denial> {
        loop {
            let rest = body.get(self.parsed_bytes..).unwrap_or_default();
            let Some(digits) = rest.get(..LENGTH_BYTES) else { return Ok(false) };
            if digits == FLUSH {
                return Ok(true);
            }
            let length = usize::from_str_radix(&String::from_utf8_lossy(digits), 16).unwrap_or_default();
            if length <= LENGTH_BYTES || !digits.iter().all(u8::is_ascii_hexdigit) {
                return Err(UNREADABLE);
            }
            let Some(line) = rest.get(LENGTH_BYTES..length) else { return Ok(false) };
            self.add(str::from_utf8(line).map_err(|_| UNREADABLE)?)?;
            self.parsed_bytes += length;
        }
    }

    fn add(&mut self, line: &str) -> Result<(), Denial> {
        let mut line = line.strip_suffix('\n').unwrap_or(line);
        if line.strip_prefix("shallow ").is_some_and(is_object_id) {
            return Ok(());
        }
        if self.updates.is_empty()
            && let Some((update, capabilities)) = line.split_once('\0')
        {
            self.capabilities = capabilities.to_owned();
            line = update;
        }
        let words: Vec<_> = line.split(' ').collect();
        let &[old, new, name] = words.as_slice() else { return Err(UNREADABLE) };
        let is_name = name.len() <= MAX_REF_BYTES && !name.contains("..") && !name.contains(char::is_control);
        if !is_object_id(old) || !is_object_id(new) || old.len() != new.len() || !is_name {
            return Err(UNREADABLE);
        }
        self.updates.push(Update { name: name.to_owned(), is_deletion: new.bytes().all(|digit| digit == b'0') });
        Ok(())
    }

    pub(super) fn check(&self, rule: &PushRule) -> Result<(), Denial> {
        // GitLab merges a branch, and Gitea publishes a repository, if an option asks for it.
        if self.capabilities.contains("push-options") {
            return Err(Denial::Unclassified("it has push options"));
        }
        for Update { name, is_deletion } in &self.updates {
            let branch = name.strip_prefix("refs/heads/");
            if !branch.is_some_and(|branch| rule.branches.iter().any(|pattern| matches(pattern, branch))) {
                return Err(Denial::OtherRef { name: name.clone(), allowed: rule.branches.join(" or ") });
            }
            if *is_deletion {
                return Err(Denial::Deletion(name.clone()));
            }
        }
        Ok(())
    }

    /// A server's report that all updates have failed, if the client reads one. git shows no reason for an HTTP error.
    pub(super) fn rejection(&self, reason: &str) -> Option<Vec<u8>> {
        if !self.capabilities.contains("report-status") {
            return None;
        }
        let mut report = packet(b"unpack ok\n");
        for update in &self.updates {
            report.extend(packet(format!("ng {} {reason}\n", update.name).as_bytes()));
        }
        report.extend(FLUSH);
        if self.capabilities.contains("side-band") {
            report = report.chunks(SIDE_BAND_BYTES).flat_map(|part| packet(&[&[1], part].concat())).collect();
            report.extend(FLUSH);
        }
        Some(report)
    }
}

pub(super) fn packet(data: &[u8]) -> Vec<u8> {
    [format!("{:04x}", data.len() + LENGTH_BYTES).as_bytes(), data].concat()
}

fn is_object_id(text: &str) -> bool {
    matches!(text.len(), 40 | 64) && text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// As in a refspec, `*` also matches slashes.
fn matches(pattern: &str, branch: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => branch.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == branch,
    }
}
