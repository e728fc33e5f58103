//! Git is the oracle: it must read what is written here, and the other way round.

use std::path::Path;
use std::process::Command;

use super::*;
use crate::rules::git::refs;
use crate::rules::{Draft, FileStat};

/// A bare repository on disk.
struct Repository(tempfile::TempDir);

impl Repository {
    /// Returns `None` if git is older than the format.
    fn new(hash: &str, format: &str) -> Option<Repository> {
        let repository = Repository(tempfile::tempdir().unwrap());
        let init = format!("git init -q --bare -b main --object-format={hash} --ref-format={format}");
        repository.try_run(&init)?;
        repository.run(
            "git config core.logAllRefUpdates always; tree=$(git mktree </dev/null)
            one=$(git commit-tree -m one $tree); two=$(git commit-tree -m two -p $one $tree)
            for n in $(seq 400); do echo create refs/heads/topic/$n $one; done | git update-ref -m many --stdin
            for n in $(seq 40); do git update-ref -m \"step $n\" HEAD $one; git update-ref HEAD $two; done
            git tag -a -m v1 v1 $one; git update-ref -d refs/heads/topic/7; git symbolic-ref refs/alias refs/heads/main",
        );
        Some(repository)
    }

    fn try_run(&self, script: &str) -> Option<String> {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(self.0.path());
        command.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1").env("EMAIL", "dev@example.com");
        for role in ["AUTHOR", "COMMITTER"] {
            command.env(format!("GIT_{role}_NAME"), "A Dev").env(format!("GIT_{role}_DATE"), "1700000000 -0330");
        }
        let output = command.output().unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    }

    fn run(&self, script: &str) -> String {
        self.try_run(script).unwrap_or_else(|| panic!("{script} fails"))
    }

    /// All that git says about the refs.
    fn describe(&self) -> String {
        self.run("git show-ref -d --head; git reflog --all --date=raw --format='%H %gD %gn %ge %gs' | sort; git fsck")
    }

    fn path(&self, path: &[u8]) -> std::path::PathBuf {
        self.0.path().join(Path::new(std::str::from_utf8(path).unwrap()))
    }
}

impl Files for Repository {
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>> {
        use nexus_kernel::model::FileKind::{Directory, Regular};
        Ok(self.path(path).metadata().ok().map(|file| FileStat {
            kind: if file.is_dir() { Directory } else { Regular },
            size_bytes: file.len(),
            mtime: Default::default(),
        }))
    }

    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        let entries = self.path(dir).read_dir().into_iter().flatten();
        Ok(entries.map(|entry| entry.unwrap().file_name().into_encoded_bytes()).collect())
    }

    fn read_at(&self, path: &[u8], _: u64, _: u64) -> Result<Vec<u8>> {
        Ok(std::fs::read(self.path(path)).unwrap())
    }
}

impl Draft for Repository {
    fn put(&self, path: &[u8], content: &[u8]) -> Result<bool> {
        std::fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        Ok(std::fs::write(self.path(path), content).is_ok())
    }

    fn remove(&self, path: &[u8]) -> Result<bool> {
        Ok(std::fs::remove_file(self.path(path)).is_ok())
    }
}

#[test]
fn refs_and_reflogs_read_as_they_do_in_the_loose_format() {
    for hash in ["sha1", "sha256"] {
        let Some(tables) = Repository::new(hash, "reftable") else { return };
        let loose = Repository::new(hash, "files").unwrap();
        for _ in ["as git has left them", "compacted"] {
            assert_eq!(refs::read(&tables).unwrap(), refs::read(&loose).unwrap());
            for name in ["HEAD", "refs/heads/main", "refs/heads/topic/400", "refs/heads/topic/7"] {
                let [ours, gits] = [&tables, &loose].map(|side| {
                    let text = String::from_utf8(refs::read_log(side, name.as_bytes()).unwrap()).unwrap();
                    text.replace("\t\n", "\n")
                });
                assert_eq!(ours, gits, "{name}");
            }
            tables.run("git pack-refs --all");
        }
    }
}

#[test]
fn git_reads_the_table_that_brings_everything_back() {
    for hash in ["sha1", "sha256"] {
        let Some(repository) = Repository::new(hash, "reftable") else { return };
        let before = repository.describe();
        let found = LooseRefs::read(&repository).unwrap();
        let files = Stack::read(&repository, Sections::RefsAndLogs).unwrap().to_loose().0;
        repository.run(
            "git for-each-ref --format='delete %(refname)' refs/heads/topic refs/tags | git update-ref --stdin
            git reflog delete main@{30}; git branch new; git pack-refs --all",
        );
        assert_ne!(repository.describe(), before);
        edit_as_loose(&repository, Some(&found), |loose| {
            assert!(loose.remove(b"refs/heads/new")? && loose.remove(b"logs/refs/heads/new")?);
            assert!(!loose.put(b"refs/heads/main/below", b"")?);
            files.iter().try_for_each(|(path, text)| loose.put(path, text).map(drop))
        })
        .unwrap();
        assert_eq!(repository.describe(), before);
        repository.run("git branch later; git branch -D later; git pack-refs --all");
        assert_eq!(repository.describe(), before);
    }
}

#[test]
fn a_damaged_table_is_never_taken_for_an_empty_one() {
    let mut records = Records::default();
    records.refs.insert(b"refs/heads/main".to_vec(), Some(vec![b'1'; 40]));
    let line = format!("{0} {0} A <a> 1 +0130\tcommit\n", "1".repeat(40));
    let key = LogKey { name: b"HEAD".to_vec(), update_index: 1 };
    records.logs.insert(key, record::LogEntry::from_line(line.as_bytes()));
    let table = encode::table(&records, &BTreeMap::new(), 20, 1..=1).unwrap();
    let read = |bytes: &[u8]| Stack::of_list(b"a\n", Sections::RefsAndLogs, |_| Ok(Some(bytes.to_vec())));
    assert_eq!(read(&table).unwrap().records, records);
    for at in 0..table.len() {
        assert!(read(&table[..at]).is_err(), "cut at {at}");
        let mut damaged = table.clone();
        damaged[at] ^= 0xff;
        // The format has no checksum of a ref's name or value.
        let is_in_name = (30..45).contains(&at);
        assert!(is_in_name || !read(&damaged).is_ok_and(|stack| stack.refs().is_empty()), "flipped at {at}");
    }
    assert_eq!(Stack::of_list(b"gone\n", Sections::Refs, |_| Ok(None)).err(), Some(Error::NotSupported));
}
