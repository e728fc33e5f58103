//! The tools that create, replace and move files.

use std::io::{self, ErrorKind, Read, Seek, Write};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use nexus::{Fs, Metadata, OpenOptions};
use nexus_errors::{CodedResult, error};
use nexus_kernel::RequestContext;
use nexus_kernel::command::XattrMode;
use nexus_kernel::fs::XattrFlags;
use nexus_kernel::vfs::SetAttr;

use super::call::{Answer, Call, require_regular};
use crate::failure::failure;

pub(super) fn file(call: &Call<'_>) -> CodedResult<Answer> {
    store(call, &call.path()?, call.get::<String>("content")?.as_bytes())?;
    Ok(Answer::Text(format!("Successfully wrote to {}", call.get::<String>("path")?)))
}

pub(super) fn directory(call: &Call<'_>) -> CodedResult<Answer> {
    let path = call.path()?;
    call.scope.fs.create_dir_all(&path).map_err(|error| failure(&error, "mkdir", &path))?;
    Ok(Answer::Text(format!("Successfully created directory {}", call.get::<String>("path")?)))
}

/// A symbolic link is moved itself, as by mv(1).
pub(super) fn rename(call: &Call<'_>) -> CodedResult<Answer> {
    let source = call.get::<String>("source")?;
    let destination = call.get::<String>("destination")?;
    let entry = |typed: &str| {
        let path = call.scope.absolute(typed)?;
        match path.parent().filter(|dir| call.scope.contains(dir)).zip(path.file_name()) {
            Some((dir, name)) => Ok(call.scope.follow(dir)?.join(name)),
            None => Err(error!(
                PermissionDenied,
                "Access denied - cannot move or replace the allowed directory {}",
                path.display()
            )),
        }
    };
    let from = entry(&source)?;
    let to = entry(&destination)?;
    match call.scope.fs.rename_no_replace(&from, &to) {
        Ok(()) => Ok(Answer::Text(format!("Successfully moved {source} to {destination}"))),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            Err(error!(AlreadyExists, "Destination already exists: {}", to.display()))
        }
        Err(error) => Err(failure(&error, "rename", &from).reword(|error| format!("{error} -> '{}'", to.display()))),
    }
}

/// Makes `content` the content of a file, durably. A rename does that atomically, but the file is overwritten in place
/// if a new one could not stand in for it.
pub(super) fn store(call: &Call<'_>, path: &Path, content: &[u8]) -> CodedResult<()> {
    let fs = &call.scope.fs;
    let old = match fs.metadata(path).and_then(|old| require_regular(&old).map(|()| old)) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        found => Some(found.map_err(|error| failure(&error, "open", path))?),
    };
    // Grants and hard links belong to the inode.
    let keeps_inode = old.as_ref().is_some_and(|old| old.nlink() > 1 || call.control.has_own_grants(path) != Ok(false));
    let result = match (!keeps_inode).then(|| replace(fs, path, old.as_ref(), content)) {
        Some(Err(error)) if !is_refusal(&error) => Err(error),
        Some(Ok(())) => Ok(()),
        _ if old.is_some() => overwrite(fs, path, content),
        _ => create(fs, path, None, content),
    };
    result.map_err(|error| failure(&error, "open", path))
}

/// Whether an error only rules out the detour through another name. The right to write may cover just one file.
fn is_refusal(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::CrossesDevices | ErrorKind::Unsupported)
}

fn replace(fs: &Fs, path: &Path, old: Option<&Metadata>, content: &[u8]) -> io::Result<()> {
    let stem: String = path.file_name().unwrap_or_default().to_string_lossy().chars().take(48).collect();
    let stamp = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    let temporary = path.with_file_name(format!(".{stem}.{stamp:x}.tmp"));
    create(fs, &temporary, old, content)?;
    fs.rename(&temporary, path).inspect_err(|_| drop(fs.remove_file(&temporary)))
}

/// Creates a file with the attributes of `model`. A failure leaves no file.
fn create(fs: &Fs, path: &Path, model: Option<&Metadata>, content: &[u8]) -> io::Result<()> {
    let mode = if model.is_some() { 0o600 } else { 0o666 };
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(fs, path)?;
    let fill = || {
        file.write_all(content)?;
        if let Some(model) = model {
            copy_attributes(fs, model, &file.metadata()?)
                .map_err(|error| io::Error::from_raw_os_error(error.errno() as i32))?;
        }
        file.sync_all()?;
        file.close()
    };
    fill().inspect_err(|_| drop(fs.remove_file(path)))
}

/// Copies the owner, mode and extended attributes, which include the ACL. As after any write, no privileges remain.
fn copy_attributes(fs: &Fs, from: &Metadata, to: &Metadata) -> nexus_kernel::Result<()> {
    let (fs, ctx) = (fs.file_system(), &RequestContext::new(to.uid(), to.gid()));
    let names = |file: &Metadata| -> nexus_kernel::Result<Vec<Vec<u8>>> {
        let list = fs.listxattr(ctx, file.file_id())?;
        let names = list.split(|byte| *byte == 0).filter(|name| !name.is_empty() && *name != b"security.capability");
        Ok(names.map(<[u8]>::to_vec).collect())
    };
    for inherited in names(to)? {
        fs.removexattr(ctx, to.file_id(), &inherited)?;
    }
    let flags = XattrFlags { mode: XattrMode::Set, kill_setgid: false };
    for name in names(from)? {
        fs.setxattr(ctx, to.file_id(), &name, &fs.getxattr(ctx, from.file_id(), &name)?, flags)?;
    }
    let (uid, gid) = (Some(from.uid()).filter(|id| *id != to.uid()), Some(from.gid()).filter(|id| *id != to.gid()));
    let change = SetAttr { mode: Some(from.mode() & 0o777), uid, gid, ..SetAttr::default() };
    fs.setattr(ctx, to.file_id(), None, &change).map(drop)
}

/// Writes over the old content, and puts that back after a failure. Nothing is cut off until the rest is durable.
fn overwrite(fs: &Fs, path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().read(true).write(true).open(fs, path)?;
    let mut covered = Vec::new();
    let old_size = file.metadata()?.len();
    (&mut file).take(content.len() as u64).read_to_end(&mut covered)?;
    let mut put = |bytes: &[u8], size: u64| {
        file.rewind()?;
        file.write_all(bytes)?;
        file.sync_all()?;
        file.set_len(size)?;
        file.sync_all()
    };
    put(content, content.len() as u64).map_err(|error| match put(&covered, old_size) {
        Ok(()) => error,
        Err(_) => io::Error::other(format!("{error}; the file may be partly written")),
    })?;
    file.close()
}
