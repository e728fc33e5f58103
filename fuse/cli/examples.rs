//! What the help of each command says below its options: examples, and what to know.

pub const MOUNT_HELP: &str = "\
Examples:
  nexus-fuse mount /mnt/nexus                  the default volume
  nexus-fuse mount /mnt/photos --volume photos a volume by name
  nexus-fuse mount ./work --data ~/work.nexus  a volume by folder
  nexus-fuse mount /mnt/nexus -f --log debug   stay in the foreground, with a detailed log
  nexus-fuse mount /mnt/nexus -o ro,allow_other
  nexus-fuse mount /mnt/nexus --volume far --store s3://bucket/prefix --region eu-west-1
  NEXUS_METASTORE=memory nexus-fuse mount /mnt/scratch --data /tmp/scratch

Mount options:
  ro, rw, noexec, nosuid, nodev, sync, dirsync, noatime, relatime, strictatime, nodiratime, and
                             their opposites: as in mount(8)
  remount                    change the options above on an existing mount, and backlog, full,
                             consistency, zone_commit, zone_timeout and zone_errno
  allow_other, root_only     who may use the mount: all users (the default for root), or only root
  default_permissions        always on, except with root_only: the kernel checks mode bits and ACLs
  uid=N, gid=N               show all files as owned by this user, this group
  subdir=PATH                mount this directory of the volume instead of its root
  nocreate                   fail if the volume does not exist; implied by ro and subdir
  nosymfollow, context=, fscontext=, defcontext=, rootcontext=    as in mount(8)
  nonempty                   mount over a directory that is not empty
  data=DIR, memory=SIZE, cache_size=SIZE    like --data, --memory and --cache
  max_read=SIZE              largest read request, at most 1M
  readdir32                  let 32-bit programs without large file support list directories
  transport=NAME, listen=ADDRESS, advertise=HOST:PORT    like the flags of these names
  backlog=SIZE               most content that may wait on this disk to be sent to a store
  full=enospc|wait           what a write does when there is no room: fail, or wait for some
  consistency=close-to-open|strict|relaxed  how much of other nodes' newest changes a reader in a
                             zone may miss
  zone_commit=sync|async     whether a change in a zone is on the disks of a majority of its members
                             when its call returns (sync), or soon after, for what only this node
                             uses; fsync waits for it in both cases
  zone_timeout=SECONDS       how long a change in a zone waits for a majority of its members
  zone_errno=EIO|EROFS       the error that it fails with then

The daemon goes to the background once the mount answers, and logs to daemon.log in the
data folder. SIGTERM and SIGINT unmount and close the volume; SIGHUP reopens the log.

Settings come from NEXUS_* variables, the configuration file (/etc/nexus/config.toml for root,
else ~/.config/nexus/config.toml) and flags; the later one wins:
  data, metastore, object_store, store, endpoint, region, store_cache, store_fsync, store_backup,
  store_compression, store_key, store_max_requests, store_upload_limit, store_download_limit,
  memory, cache, log, options

Credentials of a store come from where the cloud's own tools look for them: AWS_ACCESS_KEY_ID and
AWS_SECRET_ACCESS_KEY or ~/.aws/credentials, GOOGLE_APPLICATION_CREDENTIALS, AZURE_STORAGE_*.

In /etc/fstab, with the helper that scripts/install installs:
  photos  /mnt/photos  fuse.nexus  nocreate,_netdev,x-systemd.requires-mounts-for=/var/lib/nexus  0  0";

pub const UMOUNT_HELP: &str = "\
Examples:
  nexus-fuse umount /mnt/nexus
  nexus-fuse umount --wait /mnt/far      first wait until all of it is in its store
  nexus-fuse umount --lazy /mnt/nexus    detach now, end when the last user is gone

Without --wait, content that is not in its store yet stays safe on this disk and is sent after the
next mount; the command tells how much that is. With --wait, it shows the progress, and the volume
stays mounted if you press Ctrl-C or the store does not answer.

umount(8) and fusermount3 -u unmount, too; the daemon then closes the volume by itself.";

pub const STATUS_HELP: &str = "\
Examples:
  nexus-fuse status                  all mounts of Nexus on this machine
  nexus-fuse status /mnt/nexus       one of them
  nexus-fuse status --json | jq      for programs

Exits with 1 if something is wrong with one of them.";

pub const METRICS_HELP: &str = "\
Examples:
  nexus-fuse metrics                 of all mounts, on standard output
  nexus-fuse metrics /mnt/nexus | grep store_requests
  nexus-fuse metrics --out /var/lib/node_exporter/nexus.prom

Prints text in Prometheus' exposition format: each store's requests, bytes, failures, throttling
and cache hits, and more; docs/metrics.md lists all figures with their units. There is no port to
scrape: have a timer write the file, and node_exporter's textfile collector read it.";

pub const RESTORE_HELP: &str = "\
Examples:
  nexus-fuse restore s3://bucket/prefix --region eu-west-1 --volume far
  nexus-fuse mount /mnt/far --volume far
  nexus-fuse restore s3://bucket/prefix --store-key file:/root/key --data /srv/far

A volume that was made with --store backs its metadata up in that store: every minute if something
has changed (--store-backup), at a `flush` of the whole mount, and at unmounting. `nexus-fuse status`
tells how old the newest backup is. Restoring brings all files back as they were then, content
included. Credentials come from where `mount` takes them.

What was written since the newest backup is lost with the machine, synced or not. With
--store-backup fsync, fsync waits for a backup, too, so that nothing is lost that it returned for.

If the volume is still mounted somewhere, that daemon can't change its store any more. Directories
that were shared with other machines (zones) are not in the backup: have another member remove the
lost machine (`zone remove-member`), then join them again.";

pub const GC_HELP: &str = "\
Examples:
  nexus-fuse gc /mnt/nexus
  nexus-fuse gc --dry-run /mnt/nexus     only tell what it would free

The daemon does this in the background anyway; the command does it now.";

pub const SCRUB_HELP: &str = "\
Examples:
  nexus-fuse scrub /mnt/nexus

Works while the volume is in use. It does not use the cache: content in a bucket is read from
there, which costs requests and traffic. Names what is damaged, and exits with 1 if anything is.";

pub const FLUSH_HELP: &str = "\
Examples:
  nexus-fuse flush /mnt/nexus && echo all of it is in the bucket
  nexus-fuse flush /mnt/nexus/project      only what is in this directory

The daemon sends content by itself soon after it was written; the command sends it now, shows the
progress and waits. For a whole volume it also backs up the metadata there. It does not wait for
what is written meanwhile. Ctrl-C only ends the waiting: the daemon goes on sending. On a volume
without a store it makes everything durable.";

pub const STORE_HELP: &str = "\
Examples:
  nexus-fuse store test s3://bucket/prefix --region eu-west-1
  nexus-fuse store add archive s3://bucket/prefix --region eu-west-1 --mount /mnt/nexus
  nexus-fuse store ls --mount /mnt/nexus
  nexus-fuse place /mnt/nexus/old archive
  nexus-fuse store rm archive --mount /mnt/nexus
  nexus-fuse mount /mnt/far --volume far --store s3://bucket/prefix --region eu-west-1";

pub const STORE_ADD_HELP: &str = "\
Examples:
  nexus-fuse store add archive s3://bucket/prefix --region eu-west-1 --mount /mnt/nexus
  nexus-fuse store add near s3://bucket/x --endpoint http://10.0.0.5:9000 --fsync local
  nexus-fuse store add theirs s3://bucket/z --credentials-file /etc/nexus/theirs --profile work
  nexus-fuse store add disk file:///media/disk/nexus
  nexus-fuse store add slow s3://bucket/y --max-requests 4 --upload-limit 2M --download-limit 10M

The store can be used at once and after every later mount; nothing goes there until you place a
directory there (`nexus-fuse place`). The store has to answer, and no other volume may use its
prefix. Credentials are those that the daemon was started with, from its environment or from
files, not those of this shell. --credentials-file names a file for this store alone: the daemon
reads it at each start, and only its path is remembered.

file:///PATH is a folder on another disk, outside the data folder and all mounts of Nexus. It is
created if only the last directory of the path is missing. memory:// is for trying things out:
what goes there is gone when the daemon ends.";

pub const STORE_SET_HELP: &str = "\
Examples:
  nexus-fuse store set archive --upload-limit 2M --download-limit 10M --mount /mnt/nexus
  nexus-fuse store set default --max-requests 4
  nexus-fuse store set archive --upload-limit none

Takes effect at once, also for requests that are waiting, and for all later mounts. Limits that
you do not name stay as they are. Rates are bytes a second, in binary units. Reads that a program
waits for go before what is fetched ahead.";

pub const STORE_LS_HELP: &str = "\
Examples:
  nexus-fuse store ls
  nexus-fuse store ls --mount /mnt/nexus";

pub const STORE_RM_HELP: &str = "\
Examples:
  nexus-fuse place /mnt/nexus default            first have new content go home
  nexus-fuse migrate /mnt/nexus default          then bring home what is there
  nexus-fuse store rm archive --mount /mnt/nexus

Refused while any file has content there, or any file or directory is placed there. Nothing is
left in the bucket, so another volume can use the prefix; if something has to stay, the command
says so.";

pub const PLACE_HELP: &str = "\
Examples:
  nexus-fuse place /mnt/nexus/old                       where content goes now
  nexus-fuse place /mnt/nexus/old archive               new content below goes to store archive
  nexus-fuse place /mnt/nexus/db --fsync local          fsync waits for this disk only
  nexus-fuse place /mnt/nexus/old default               back to the volume's first store

Existing content stays where it is (`nexus-fuse migrate` moves it). New files and directories take
over the setting of the directory that they are made in; what is moved elsewhere keeps its own.";

pub const MIGRATE_HELP: &str = "\
Examples:
  nexus-fuse migrate /mnt/nexus/old archive
  nexus-fuse migrate /mnt/nexus/old default

The files can be used meanwhile. If it is interrupted, nothing is lost: run it again, and it goes
on where it stopped. Content is copied to this disk first and sent from there; `nexus-fuse flush`
waits for that.";

pub const STORE_TEST_HELP: &str = "\
Examples:
  nexus-fuse store test s3://bucket/prefix --region eu-west-1
  nexus-fuse store test s3://bucket/prefix --endpoint http://127.0.0.1:9000
  nexus-fuse store test gs://bucket/prefix

Uses the credentials that a mount from this shell would have. Tries listing, storing, storing only
if nothing is there, reading ranges, uploading in parts and deleting. Prints latency and
throughput, and leaves nothing there. Exits with 1 if something does not work.";

pub const ATTACH_HELP: &str = "\
Examples:
  mkdir /mnt/nexus/data && nexus-fuse attach s3://bucket/prefix /mnt/nexus/data --region eu-west-1
  nexus-fuse attach s3://bucket /mnt/nexus/logs --read-only --refresh 60
  nexus-fuse attach s3://bucket /mnt/nexus/x --endpoint http://127.0.0.1:9000
  nexus-fuse attach s3://bucket /mnt/nexus/slow --max-requests 4 --download-limit 10M
  nexus-fuse attach s3://theirs /mnt/nexus/theirs --credentials-file /etc/nexus/theirs --profile work

Each object is a file, each common prefix a directory, for reading and writing. Files are stored
whole, at close and at fsync; what close returns tells whether that worked. If the bucket is away,
they wait on this disk, and are stored when it is back. There are no links, and files have no
owners or permissions of their own. docs/attach.md tells what else is different.

The attachment comes back at every mount until you `detach` it. Credentials are those that the
daemon had when the volume was mounted (see `mount --help`), or those in the file that
--credentials-file names. `store set` changes the limits.";

pub const DETACH_HELP: &str = "\
Examples:
  nexus-fuse detach /mnt/nexus/data

`nexus-fuse status` lists what is attached.";

pub const COMPLETIONS_HELP: &str = "\
Examples:
  nexus-fuse completions bash > /etc/bash_completion.d/nexus-fuse
  nexus-fuse completions zsh > ~/.zfunc/_nexus-fuse
  nexus-fuse completions fish > ~/.config/fish/completions/nexus-fuse.fish";

pub const MAN_HELP: &str = "\
Examples:
  nexus-fuse man | man -l -
  nexus-fuse man --out /usr/local/share/man/man1";
