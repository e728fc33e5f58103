//! [`Uploads`]: collects the files of skills that are too large for one request.

use std::collections::VecDeque;

use parking_lot::Mutex;

use super::format::{MAX_BYTES, MAX_FILES, MAX_PART_BYTES};
use crate::api::Bundle;
use crate::error::{Error, Result, refused};

/// A further upload ends the oldest, so abandoned ones take a bounded amount of memory.
const MAX_UPLOADS: usize = 8;

/// The uploads in progress, oldest first.
#[derive(Default)]
pub(crate) struct Uploads(Mutex<VecDeque<Upload>>);

struct Upload {
    sender: String,
    digest: String,
    parts: usize,
    files: Bundle,
}

impl Bundle {
    /// Splits it into bundles that each fit into a request. A file that is cut continues at the start of the next.
    pub fn parts(&self) -> Vec<Bundle> {
        let mut parts = Vec::new();
        let mut part = Bundle::default();
        let mut room = MAX_PART_BYTES;
        for file in &self.0 {
            let mut content = &file.content.0[..];
            while content.len() > room {
                let (fitting, rest) = content.split_at(room);
                part.add(&file.path.0, file.executable, fitting);
                parts.push(std::mem::take(&mut part));
                content = rest;
                room = MAX_PART_BYTES;
            }
            part.add(&file.path.0, file.executable, content);
            room -= content.len();
        }
        parts.push(part);
        parts
    }
}

impl Uploads {
    pub(super) fn receive(&self, sender: &str, digest: &str, number: usize, part: &Bundle) -> Result<()> {
        let mut uploads = self.0.lock();
        let mut upload = match remove(&mut uploads, sender, digest) {
            _ if number == 0 => {
                Upload { sender: sender.into(), digest: digest.into(), parts: 0, files: Bundle::default() }
            }
            Some(upload) if upload.parts == number => upload,
            _ => return Err(interrupted()),
        };
        upload.parts += 1;
        for file in &part.0 {
            match upload.files.0.last_mut().filter(|last| last.path == file.path) {
                Some(last) => last.content.0.extend_from_slice(&file.content.0),
                None => upload.files.0.push(file.clone()),
            }
        }
        let files = &upload.files.0;
        let path_bytes: usize = files.iter().map(|file| file.path.0.as_os_str().len()).sum();
        let content_bytes: usize = files.iter().map(|file| file.content.0.len()).sum();
        if files.len() > MAX_FILES || path_bytes > MAX_PART_BYTES || content_bytes > MAX_BYTES {
            return Err(refused!(LimitExceeded, "a skill has at most {MAX_FILES} files and {} MiB", MAX_BYTES >> 20));
        }
        if uploads.len() == MAX_UPLOADS {
            uploads.pop_front();
        }
        uploads.push_back(upload);
        Ok(())
    }

    /// Ends an upload, and returns its files if they are complete.
    pub(super) fn take(&self, sender: &str, digest: &str) -> Result<Bundle> {
        let files = remove(&mut self.0.lock(), sender, digest).ok_or_else(interrupted)?.files;
        if files.digest()? == digest { Ok(files) } else { Err(interrupted()) }
    }
}

fn remove(uploads: &mut VecDeque<Upload>, sender: &str, digest: &str) -> Option<Upload> {
    uploads.remove(uploads.iter().position(|upload| upload.sender == sender && upload.digest == digest)?)
}

fn interrupted() -> Error {
    refused!(InvalidState, "the upload of the skill was interrupted").hint("add it again")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_sender_gets_an_upload_and_only_whole() {
        let mut files = Bundle::default();
        files.add("exact", false, vec![1; MAX_PART_BYTES]);
        files.add("empty", true, "");
        files.add("long", false, vec![2; 2 * MAX_PART_BYTES + 1]);
        let digest = files.digest().unwrap();
        let uploads = Uploads::default();
        let send = |count| {
            let mut parts = files.parts().into_iter().enumerate().take(count);
            parts.try_for_each(|(number, part)| uploads.receive("owner", &digest, number, &part)).unwrap();
        };
        send(3);
        assert_eq!(uploads.take("owner", &digest), Err(interrupted()));
        send(4);
        assert_eq!(uploads.take("user:bob", &digest), Err(interrupted()));
        assert!(uploads.take("owner", &digest).unwrap() == files);
    }
}
