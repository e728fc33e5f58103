//! Resolves a path, and records the symbolic links on the way.

use std::io;
use std::path::{Component, Path, PathBuf};

/// The limit that Linux has too.
const MAX_LINKS: usize = 40;

/// Where a path leads, and how.
#[derive(Debug)]
pub struct Resolved {
    /// The path without symbolic links, `.` and `..`.
    pub path: PathBuf,
    /// The place and the content of each link that was followed.
    pub links: Vec<(PathBuf, PathBuf)>,
}

/// Resolves a path that exists.
pub fn resolve(path: &Path) -> io::Result<Resolved> {
    let mut resolved = Resolved { path: "/".into(), links: Vec::new() };
    follow(&std::path::absolute(path)?, &mut resolved)?;
    Ok(resolved)
}

/// Resolves an absolute path as far as it exists.
pub(crate) fn resolve_existing(path: &Path) -> Resolved {
    let with_rest = |dir: &Path| {
        let found = resolve(dir).ok()?;
        let rest = path.strip_prefix(dir).ok()?;
        Some(Resolved { path: found.path.components().chain(rest.components()).collect(), ..found })
    };
    path.ancestors().find_map(with_rest).unwrap_or_else(|| Resolved { path: path.to_owned(), links: Vec::new() })
}

fn follow(path: &Path, resolved: &mut Resolved) -> io::Result<()> {
    for component in path.components() {
        match component {
            Component::RootDir | Component::Prefix(_) => resolved.path = "/".into(),
            Component::CurDir => {}
            Component::ParentDir => drop(resolved.path.pop()),
            Component::Normal(name) => {
                let next = resolved.path.join(name);
                match next.read_link() {
                    Ok(_) if resolved.links.len() == MAX_LINKS => return Err(rustix::io::Errno::LOOP.into()),
                    Ok(content) => {
                        resolved.links.push((next, content.clone()));
                        follow(&content, resolved)?;
                    }
                    Err(error) if error.kind() == io::ErrorKind::InvalidInput => resolved.path = next,
                    Err(error) => return Err(error),
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_are_followed_and_recorded_and_loops_fail() {
        let temp = tempfile::tempdir().unwrap();
        let top = temp.path().canonicalize().unwrap();
        std::fs::create_dir_all(top.join("a/b")).unwrap();
        symlink("a/b", top.join("near")).unwrap();
        symlink(top.join("near"), top.join("far")).unwrap();
        symlink("loop", top.join("loop")).unwrap();

        let resolved = resolve(&top.join("far/..")).unwrap();
        assert_eq!(resolved.path, top.join("a"));
        assert_eq!(resolved.links, [(top.join("far"), top.join("near")), (top.join("near"), "a/b".into())]);
        assert_eq!(resolve(&top.join("loop")).unwrap_err().raw_os_error(), Some(libc::ELOOP));
        assert_eq!(resolve(&top.join("missing")).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
