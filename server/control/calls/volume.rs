//! The calls about a volume's state, stores, mounts and quotas.

use std::path::PathBuf;

use nexus::remote::messages::{FileRef, RawPath};

use super::call::{Answer, Call, calls, reader, records, unexpected};
use crate::attachments::SpecLimits;
use crate::quotas::{QuotaRequest, QuotaStatus};
use crate::reply::Reply;
use crate::request::{BackupRequest, Request, StoreLimitsText};
use crate::status::Status;

impl From<QuotaRequest> for Request {
    fn from(ask: QuotaRequest) -> Request {
        Request::Quota { ask }
    }
}

impl From<BackupRequest> for Request {
    fn from(ask: BackupRequest) -> Request {
        Request::Backups { ask }
    }
}

records! {
    Reply::Garbage { dead: u64, dead_bytes: u64, sparse: u64, sparse_bytes: u64, unknown: u64 }
    Reply::Scrubbed { after: Option<u64>, blobs: u64, bytes: u64, left_bytes: u64, damage: Vec<String> }
    Reply::Findings { findings: Vec<String>, checked: String }
    Reply::Flushed { left_bytes: u64, mark: u64 }
    Reply::Placement { store: String, fsync: String }
    Reply::Migrated { bytes: u64, more: bool }
    Reply::Residency { bytes: u64, cached: u64, only_here: u64, of_others: u64, limit: Option<u64> }
    Reply::Warmed { bytes: u64, next: Option<(usize, u64)> }
}

calls! { Request -> Reply:
    status = Status -> Box<Status>, Reply::Status(status) => status;
    gc = Gc -> u64, Reply::Reclaimed { bytes } => bytes;
    garbage = Garbage -> Garbage;
    scrub = Scrub { after: u64 } -> Scrubbed;
    check = Check { deep: bool } -> Findings;
    flush = Flush { mark: Option<u64> } -> Flushed;
    flush_files = FlushFiles { inodes: Vec<u64>, mark: Option<u64>, send: bool } -> Flushed;
    place = Place { inodes: Vec<u64>, store: Option<String>, fsync: Option<String> }
        -> u64, Reply::Placed { changed } => changed;
    placement = Placement { inode: u64 } -> Placement;
    migrate = Migrate { inodes: Vec<u64>, store: String } -> Migrated;
    residency = Residency { inodes: Vec<u64> } -> Residency;
    warm = Warm { inodes: Vec<u64>, file: usize, offset: u64 } -> Warmed;
    evict = Evict { inodes: Vec<u64> } -> u64, Reply::Evicted { bytes } => bytes;
    set_attachment = AttachmentSet { target: PathBuf, limits: StoreLimitsText }
        -> SpecLimits, Reply::Limits { limits } => limits;
    mount = Mount { target: PathBuf, source: String, options: String } -> PathBuf, Reply::Text { text } => text.into();
    mount_view = MountView { target: PathBuf, source: String, options: String, principal: String }
        -> PathBuf, Reply::Text { text } => text.into();
    dashboard_link = Ui { read_only: bool } -> String, Reply::Text { text } => text;
    private_paths = PrivatePaths -> Vec<RawPath>, Reply::Paths { paths } => paths;
    find_mount = FindMount { device: (u32, u32) } -> crate::MountedTree, Reply::Mount { shows } => shows;
    find_directory = FindDirectory { path: RawPath } -> u64, Reply::Directory { inode } => inode;
    make_directory = MakeDirectory { path: RawPath } -> u64, Reply::Directory { inode } => inode;
}

calls! { BackupRequest -> Reply:
    list_backups = List -> Vec<nexus::backup::ListedBackup>, Reply::Backups { backups } => backups;
    back_up_to = UseStore { name: String } -> Flushed;
    claim_store = Claim { name: String, force: bool } -> String, Reply::Text { text } => text;
}

calls! { QuotaRequest -> Reply:
    set_quota = Set { dir: FileRef, limit_bytes: Option<u64>, limit_inodes: Option<u64> }
        -> Vec<QuotaStatus>, Reply::Quotas { quotas } => quotas;
    list_quotas = List { dir: Option<FileRef> } -> Vec<QuotaStatus>, Reply::Quotas { quotas } => quotas;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_reads_only_its_own_reply() {
        let Call { request, read } = evict(vec![7]);
        assert_eq!(request, Request::Evict { inodes: vec![7] });
        assert_eq!(read(Reply::Evicted { bytes: 3 }), Ok(3));
        assert_eq!(read(Reply::Reclaimed { bytes: 3 }).unwrap_err().code(), nexus_errors::ErrorCode::Protocol);
    }
}
