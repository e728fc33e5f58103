//! A text that serves as git's configuration, as a `.git` file and as `commondir`.

use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use nexus_history::rules::MemoryFiles;
use nexus_history::rules::git::objects::HashKind;
use nexus_history::rules::ignore::IgnoreRules;
use nexus_services::fuzz::named_paths;

pub fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "[core]\n\thooksPath = \"my #hooks\" ; comment\r\n\texcludesFile = ~/ignore\n",
        "[includeIf \"gitdir:[a]/\"]\npath = ../one \\\n two\n",
        "[filter \"a\"]\nclean = sh tools/clean\n[alias]\nx = !./x.sh\n",
        "[extensions]\n\tobjectFormat = sha256\n",
        "gitdir: /mount/repository\n",
        "gitdir: a/../repository\n",
        "../repository\n",
    ];
    seeds.map(|seed| seed.as_bytes().to_vec()).into()
}

pub fn run(input: &[u8]) -> bool {
    let paths = named_paths(input);
    let mut commented = b"#".to_vec();
    let mut quoted = b"[include]\npath = \"./".to_vec();
    for byte in input {
        commented.push(*byte);
        match byte {
            b'\n' => {
                commented.push(b'#');
                quoted.extend_from_slice(b"\\n");
            }
            b'"' | b'\\' => quoted.extend([b'\\', *byte]),
            _ => quoted.push(*byte),
        }
    }
    quoted.push(b'"');
    assert!(named_paths(&commented).is_empty());
    let included = named_paths(&quoted);
    assert_eq!(included.len(), 1);
    assert_eq!(included[0].path.as_os_str().as_bytes().strip_prefix(b"./"), Some(input));
    // The first line break may only end a continued line.
    let both = named_paths(&[input, b"\n\n", quoted.as_slice()].concat());
    assert_eq!(both.last(), included.last(), "the text hides a later include");

    let hash = HashKind::of(&MemoryFiles([(b"config".to_vec(), input.to_vec())].into())).unwrap();
    assert!(!leads_to_repository(".git/config", input), "a file that the configuration names is read");
    let as_pointer = [".git", ".git/commondir"].map(|file| leads_to_repository(file, input));
    !paths.is_empty() || hash == HashKind::Sha256 || as_pointer.contains(&true)
}

/// Returns whether the ignore rules of the git directory `repository` apply when `file` has this text.
pub fn leads_to_repository(file: &str, text: &[u8]) -> bool {
    let mut files = MemoryFiles::default();
    for (path, content) in [(".gitignore", "ignored"), ("repository/HEAD", ""), ("repository/info/exclude", "excluded")]
    {
        files.0.insert(path.into(), content.into());
    }
    files.0.insert(file.into(), text.to_vec());
    let rules = IgnoreRules::new(Arc::new(MemoryFiles::default()), Arc::new(files), None);
    assert!(rules.ignores(b"ignored", false).unwrap());
    assert!(!rules.ignores(b"source", false).unwrap());
    rules.ignores(b"excluded", false).unwrap()
}
