//! Every public method of `Fs`, `File`, `VolumeBuilder`, `Standalone` and `Run`, and what else the guide names, with its
//! signature. `PathBuf`, `Vec` and `Stdio` stand for the generic parameters.

use std::fs::Permissions;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::sync::Arc;

use nexus::config::ServiceStoreConfig;
use nexus::kernel::fs::FsOptions;
use nexus::kernel::{FileId, FileSystem};
use nexus::remote::{ConnectOptions, Endpoint, RemoteFs};
use nexus::snapshots::{Changes, MergeOptions, PathFilter, RestoreReport, Saved};
use nexus::{CodedError, Config, File, Fs, Metadata, ReadDir, Settings, Volume, VolumeBuilder};
use nexus_run::{Finished, Run, UndoInfo};
use nexus_server::{Extras, Standalone};

/// Compiles only if each function has the type after it.
macro_rules! signatures {
    ($($function:path: $signature:ty;)*) => { $(const _: $signature = $function;)* };
}

signatures! {
    Fs::open: fn(PathBuf) -> io::Result<Fs>;
    Fs::new: fn(Arc<dyn FileSystem>, FileId) -> Fs;
    Fs::from: fn(Volume) -> Fs;
    Fs::connect: fn(&str, &str) -> io::Result<Fs>;
    Fs::connect_to: fn(&Endpoint, &ConnectOptions) -> io::Result<Fs>;
    Fs::as_principal: fn(&Fs, &str) -> io::Result<Fs>;
    Fs::subtree: fn(&Fs, PathBuf) -> io::Result<Fs>;
    Fs::volume: fn(&Fs) -> Option<&Volume>;
    Fs::connection: fn(&Fs) -> Option<&RemoteFs>;
    Fs::file_system: fn(&Fs) -> &Arc<dyn FileSystem>;
    Fs::close: fn(Fs) -> io::Result<()>;

    Fs::read: fn(&Fs, PathBuf) -> io::Result<Vec<u8>>;
    Fs::read_to_string: fn(&Fs, PathBuf) -> io::Result<String>;
    Fs::write: fn(&Fs, PathBuf, Vec<u8>) -> io::Result<()>;
    Fs::metadata: fn(&Fs, PathBuf) -> io::Result<Metadata>;
    Fs::symlink_metadata: fn(&Fs, PathBuf) -> io::Result<Metadata>;
    Fs::exists: fn(&Fs, PathBuf) -> io::Result<bool>;
    Fs::set_permissions: fn(&Fs, PathBuf, Permissions) -> io::Result<()>;
    Fs::create_dir: fn(&Fs, PathBuf) -> io::Result<()>;
    Fs::create_dir_all: fn(&Fs, PathBuf) -> io::Result<()>;
    Fs::symlink: fn(&Fs, PathBuf, PathBuf) -> io::Result<()>;
    Fs::hard_link: fn(&Fs, PathBuf, PathBuf) -> io::Result<()>;
    Fs::read_link: fn(&Fs, PathBuf) -> io::Result<PathBuf>;
    Fs::canonicalize: fn(&Fs, PathBuf) -> io::Result<PathBuf>;
    Fs::rename: fn(&Fs, PathBuf, PathBuf) -> io::Result<()>;
    Fs::rename_no_replace: fn(&Fs, PathBuf, PathBuf) -> io::Result<()>;
    Fs::remove_file: fn(&Fs, PathBuf) -> io::Result<()>;
    Fs::remove_dir: fn(&Fs, PathBuf) -> io::Result<()>;
    Fs::read_dir: fn(&Fs, PathBuf) -> io::Result<ReadDir>;
    Fs::remove_dir_all: fn(&Fs, PathBuf) -> io::Result<()>;

    Fs::create_snapshot: fn(&Fs, PathBuf, &str) -> io::Result<()>;
    Fs::snapshots: fn(&Fs) -> io::Result<Vec<Saved>>;
    Fs::open_snapshot: fn(&Fs, &str) -> io::Result<Fs>;
    Fs::restore_snapshot: fn(&Fs, &str) -> io::Result<RestoreReport>;
    Fs::remove_snapshot: fn(&Fs, &str) -> io::Result<()>;
    Fs::create_branch: fn(&Fs, PathBuf, &str) -> io::Result<()>;
    Fs::branches: fn(&Fs) -> io::Result<Vec<Saved>>;
    Fs::open_branch: fn(&Fs, &str) -> io::Result<Fs>;
    Fs::remove_branch: fn(&Fs, &str) -> io::Result<()>;
    Fs::diff: fn(&Fs, &str, &PathFilter) -> io::Result<Changes>;
    Fs::merge: fn(&Fs, &str, &MergeOptions) -> io::Result<Changes>;

    File::open: fn(&Fs, PathBuf) -> io::Result<File>;
    File::create: fn(&Fs, PathBuf) -> io::Result<File>;
    File::metadata: fn(&File) -> io::Result<Metadata>;
    File::set_len: fn(&File, u64) -> io::Result<()>;
    File::sync_all: fn(&File) -> io::Result<()>;
    File::close: fn(File) -> io::Result<()>;
    Read::read: fn(&mut File, &mut [u8]) -> io::Result<usize>;
    Write::write: fn(&mut File, &[u8]) -> io::Result<usize>;
    Seek::seek: fn(&mut File, SeekFrom) -> io::Result<u64>;

    VolumeBuilder::new: fn(PathBuf) -> nexus::Result<VolumeBuilder>;
    VolumeBuilder::with_config: fn(Config) -> VolumeBuilder;
    VolumeBuilder::fs_options: fn(VolumeBuilder, FsOptions) -> VolumeBuilder;
    VolumeBuilder::memory_limit: fn(VolumeBuilder, u64) -> VolumeBuilder;
    VolumeBuilder::service_stores: fn(VolumeBuilder, ServiceStoreConfig) -> VolumeBuilder;
    VolumeBuilder::open: fn(VolumeBuilder) -> nexus::Result<Volume>;
    Config::load: fn(Option<&Path>, Settings) -> nexus::Result<Config>;

    Standalone::open: fn(PathBuf, SocketAddr) -> Result<Standalone, CodedError>;
    Standalone::open_with: fn(&Config, &Extras) -> Result<Standalone, CodedError>;
    Standalone::address: fn(&Standalone) -> SocketAddr;
    Standalone::volume: fn(&Standalone) -> &Volume;
    Standalone::fs: fn(&Standalone) -> io::Result<Fs>;
    Standalone::close: fn(Standalone) -> Result<(), CodedError>;

    nexus_run::init: fn() -> Option<ExitCode>;
    Run::new: fn(PathBuf, Vec<String>) -> Run;
    Run::preset: fn(Run, &str) -> Run;
    Run::branch: fn(Run, &str) -> Run;
    Run::profile: fn(Run, &str) -> Run;
    Run::stdio: fn(Run, Stdio, Stdio, Stdio) -> Run;
    Run::run: fn(Run) -> Result<Finished, nexus_run::Error>;
    Finished::status: fn(&Finished) -> u8;
    Finished::number: fn(&Finished) -> u64;
    Finished::undo: fn(&Finished) -> Result<UndoInfo, nexus_run::Error>;
}
