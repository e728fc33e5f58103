//! Which features work together. Every pair of an [`Operation`] and a [`Situation`] does, unless [`REFUSALS`] has it.
//!
//! The table words the refusals, generates `docs/reference/combinations.md`, and tells a test what to expect of each pair.

use crate::{CodedError, CodedResult, ErrorCode};

/// Declares an enum whose variants each have a name for programs and a text for people.
macro_rules! named {
    ($(#[$doc:meta])* $name:ident { $($variant:ident = $key:literal, $text:literal;)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[non_exhaustive]
        pub enum $name {
            $(#[doc = $text] $variant,)+
        }

        impl $name {
            /// All variants.
            pub const ALL: &[$name] = &[$($name::$variant),+];

            /// A name without spaces.
            pub fn key(self) -> &'static str {
                match self { $($name::$variant => $key,)+ }
            }

            /// A description, as part of a sentence.
            pub fn text(self) -> &'static str {
                match self { $($name::$variant => $text,)+ }
            }
        }
    };
}

named! {
    /// What a user does with a directory, or with its volume.
    Operation {
        Snapshot = "snapshot", "snapshots";
        Restore = "restore", "restores";
        Merge = "merge", "merges";
        Quota = "quota", "quotas";
        Migrate = "migrate", "moves to another store";
        Mount = "mount", "further mounts";
        View = "view", "views";
        Client = "client", "access to files through the daemon";
        Run = "run", "runs and their views";
        Undo = "undo", "undo";
        Job = "job", "hooks, jobs and triggers";
        Attach = "attach", "attached buckets";
        Restart = "restart", "restarts";
        Share = "share", "zones";
    }
}

named! {
    /// What is true of that directory or volume.
    Situation {
        Writeback = "writeback", "The volume is mounted with `-o writeback`";
        InMemory = "in_memory", "The volume or a store is in memory";
        OtherTransport = "other_transport", "A mount uses `io_uring` or fuser";
        Subdir = "subdir", "Every mount has `subdir=`";
        InZone = "in_zone", "The directory is in a strong zone";
        InEventualZone = "in_eventual_zone", "The directory is in an eventual zone";
        Offline = "offline", "That zone is offline";
        InBucket = "in_bucket", "The directory is in an attached bucket";
        ZoneBelow = "zone_below", "A zone is below the directory";
        BucketBelow = "bucket_below", "A bucket is attached below the directory";
        Schedule = "schedule", "The directory has a snapshot schedule";
        Branch = "branch", "The directory has a branch";
        ActiveRun = "active_run", "A run can write in the directory";
        RunningJob = "running_job", "A hook or job is running";
        OpenByClient = "open_by_client", "A client has a file open";
        Tracked = "tracked", "The directory is a tracked directory of the host";
        Workspace = "workspace", "The directory is in a remote workspace, opened with its branch's token";
    }
}

/// Pairs that are refused for one reason.
#[derive(Debug)]
pub struct Refusal {
    /// Each of these is refused in each of the situations.
    pub operations: &'static [Operation],
    /// Where they are refused.
    pub situations: &'static [Situation],
    code: ErrorCode,
    /// What the error says. `{}` stands for the operation.
    message: &'static str,
    /// What to do instead.
    pub hint: &'static str,
    /// The reason, for the manual.
    pub why: &'static str,
}

/// All pairs that are refused.
pub const REFUSALS: &[Refusal] = {
    use ErrorCode::{
        AlreadyExists, Busy, InvalidInput, InvalidState, NotFound, NotMounted, PermissionDenied, Unavailable,
        Unsupported,
    };
    use Operation::*;
    use Situation::*;
    &[
        Refusal {
            operations: &[Restore, Merge, Mount, View, Client, Run, Undo, Job, Attach, Share],
            situations: &[Writeback],
            code: Unsupported,
            message: "the volume is mounted with -o writeback, which rules out {}",
            hint: "unmount it, and mount it without that option",
            why: "Linux would write its cached pages over any other change.",
        },
        Refusal {
            operations: &[Restart],
            situations: &[InMemory],
            code: Unsupported,
            message: "the volume or one of its stores is in memory, and would be lost",
            hint: "export its files, and mount it again",
            why: "A restart replaces the daemon's memory.",
        },
        Refusal {
            operations: &[Restart],
            situations: &[OtherTransport],
            code: Unsupported,
            message: "its requests cannot move to another process",
            hint: "mount with --transport device",
            why: "Only the device transport can hand its requests over.",
        },
        Refusal {
            operations: &[Restart],
            situations: &[RunningJob],
            code: Busy,
            message: "a hook or job is running",
            hint: "wait for it, or use --force to stop it as an unmount would",
            why: "The daemon supervises its command.",
        },
        Refusal {
            operations: &[Restart],
            situations: &[Offline],
            code: InvalidState,
            message: "a zone is offline",
            hint: "restart once `nexus-fuse zone sync` has succeeded",
            why: "The locks and open files of an offline branch are not handed over.",
        },
        Refusal {
            operations: &[Snapshot, Restore, Merge, Quota],
            situations: &[Offline],
            code: Unavailable,
            message: "this member of the zone is offline",
            hint: "see `nexus-fuse zone status`",
            why: "These change the history that all members share.",
        },
        Refusal {
            operations: &[Undo],
            situations: &[Offline],
            code: Unavailable,
            message: "that zone was offline when its run began",
            hint: "`nexus-fuse log` lists it",
            why: "The run gets no snapshot, and `run` warns of that.",
        },
        Refusal {
            operations: &[Migrate],
            situations: &[InZone, InEventualZone, Offline],
            code: Unsupported,
            message: "single files cannot choose their store",
            hint: "`nexus-fuse zone store` sets the store of a whole zone",
            why: "Other members do not have this volume's stores.",
        },
        Refusal {
            operations: &[Share],
            situations: &[InEventualZone, Offline],
            code: Unsupported,
            message: "an eventual zone cannot contain other zones",
            hint: "share a directory outside it",
            why: "An offline branch covers one zone.",
        },
        Refusal {
            operations: &[Share],
            situations: &[Subdir],
            code: Unsupported,
            message: "zones can't be mounted in a mount with subdir=",
            hint: "mount the volume without that option",
            why: "The new zone would have no mount point.",
        },
        Refusal {
            operations: &[Share],
            situations: &[BucketBelow],
            code: Busy,
            message: "the zone would hide it",
            hint: "detach or unmount it first",
            why: "Only this machine has the bucket's credentials. It can be attached again afterwards.",
        },
        Refusal {
            operations: &[Share],
            situations: &[Schedule, Branch, ActiveRun],
            code: Busy,
            message: "its schedules, branches and runs cannot move into a zone",
            hint: "remove them first",
            why: "A zone starts without history, so that none reaches other members.",
        },
        Refusal {
            operations: &[Snapshot, Restore, Merge, Quota],
            situations: &[InBucket],
            code: Unsupported,
            message: "an attached bucket, which has no snapshots or branches, and no quotas",
            hint: "copy the files into the volume",
            why: "Other programs change a bucket's objects without Nexus.",
        },
        Refusal {
            operations: &[Migrate, Share],
            situations: &[InBucket],
            code: InvalidState,
            message: "its files are uploaded at fsync and close",
            hint: "copy them into the volume",
            why: "The bucket is their only store.",
        },
        Refusal {
            operations: &[Run, Undo, Job],
            situations: &[InBucket],
            code: NotFound,
            message: "outside attached buckets",
            hint: "give the directory that the bucket is attached to",
            why: "Rights follow files by their ids, which objects lack.",
        },
        Refusal {
            operations: &[Attach],
            situations: &[InBucket],
            code: AlreadyExists,
            message: "already has an attached bucket",
            hint: "detach it first",
            why: "Buckets cannot be nested.",
        },
        Refusal {
            operations: &[Snapshot, Restore, Quota, Migrate, Attach, Share],
            situations: &[Tracked],
            code: NotMounted,
            message: "is not on a Nexus mount",
            hint: "copy the files into a volume, or use `checkpoint` and `run --quota`",
            why: "The host's file system stores its files.",
        },
        Refusal {
            operations: &[Mount],
            situations: &[Tracked],
            code: InvalidState,
            message: "is neither empty nor a Nexus volume",
            hint: "use a bind mount",
            why: "Only a volume can be mounted.",
        },
        Refusal {
            operations: &[View],
            situations: &[Tracked],
            code: NotMounted,
            message: "cannot mount a view of",
            hint: "use `run --project`",
            why: "Its views exist only inside runs.",
        },
        Refusal {
            operations: &[Client, Restart],
            situations: &[Tracked],
            code: NotFound,
            message: "is neither a Nexus mount point nor a volume",
            hint: "use its files directly",
            why: "No daemon serves it outside a run.",
        },
        Refusal {
            operations: &[Job],
            situations: &[Tracked],
            code: InvalidInput,
            message: "is not in the volume",
            hint: "use `run --branch`",
            why: "A job works on a branch of a volume. Guards do apply to its runs.",
        },
        Refusal {
            operations: &[Snapshot, Restore, Merge, Quota, Migrate, Share],
            situations: &[Workspace],
            code: Unsupported,
            message: "of a server, where this does not work",
            hint: "merge the branch on the server, and do it there",
            why: "A path in a workspace does not stand for the server's live files.",
        },
        Refusal {
            operations: &[Attach],
            situations: &[Workspace],
            code: NotMounted,
            message: "is not on a Nexus mount",
            hint: "attach it on the server",
            why: "Only a volume's own daemon attaches buckets.",
        },
        Refusal {
            operations: &[View],
            situations: &[Workspace],
            code: InvalidInput,
            message: "'as' does not apply",
            hint: "create a token for that user or agent",
            why: "The token says whose view it is.",
        },
        Refusal {
            operations: &[Undo, Job],
            situations: &[Workspace],
            code: PermissionDenied,
            message: "a branch's token opens its files, and allows no command",
            hint: "remove the branch or submit the job on the server",
            why: "The token gives no right beyond the files of its branch.",
        },
    ]
};

impl Refusal {
    /// Why a pair is refused, if it is.
    pub fn of(operation: Operation, situation: Situation) -> Option<&'static Refusal> {
        REFUSALS.iter().find(|row| row.operations.contains(&operation) && row.situations.contains(&situation))
    }

    /// What the error says about `operation`. The place that refuses may put details before it.
    pub fn message(&self, operation: Operation) -> String {
        self.message.replace("{}", operation.text())
    }
}

/// Fails if a pair is refused. Call it where the situation is found to hold.
pub fn check(operation: Operation, situation: Situation) -> CodedResult<()> {
    let error = |row: &Refusal| CodedError::new(row.code, row.message(operation)).hint(row.hint);
    Refusal::of(operation, situation).map(error).map_or(Ok(()), Err)
}
