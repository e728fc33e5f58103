//! Git's `HEAD`, `packed-refs` and three states of a reflog, separated by the byte 0xFF.

use nexus_history::rules::git::{reflog, refs};
use nexus_history::rules::{MemoryFiles, path};

const SEPARATOR: u8 = 0xFF;

pub fn seeds() -> Vec<Vec<u8>> {
    let log = |ids: [u8; 2]| ids.map(|id| format!("0 {id} A <a> 1 +0000\tcommit: {id}\n")).concat();
    let parts = [
        "ref: refs/heads/main\n".to_owned(),
        "# pack-refs with: peeled \naa refs/heads/main\nbb refs/tags/v1\n^cc\n".to_owned(),
        log([1, 2]),
        log([1, 3]),
        log([3, 4]),
    ];
    vec![parts.map(String::into_bytes).join(&SEPARATOR)]
}

pub fn run(input: &[u8]) -> bool {
    let parts: Vec<_> = input.splitn(5, |byte| *byte == SEPARATOR).collect();
    let [head, packed, before, after, now] = parts[..] else { return false };
    check_packed(packed);
    check_reflog(before, after, now);
    let files = [(refs::HEAD.to_vec(), head.to_vec()), (refs::PACKED_REFS.to_vec(), packed.to_vec())];
    let all = refs::read_with_worktrees(&MemoryFiles(files.into())).unwrap();
    refs::resolve(&all, refs::HEAD).is_some()
}

fn check_packed(text: &[u8]) {
    let mut packed = refs::packed(text);
    for name in packed.keys() {
        assert!(name.starts_with(b"refs/") && !name.contains(&0) && path::names(name).all(|part| part != b".."));
    }
    let is_removed = |name: &[u8]| name.starts_with(b"refs/tags/");
    let rest = refs::remove_packed(text, is_removed);
    packed.retain(|name, _| !is_removed(name));
    assert_eq!(refs::packed(&rest), packed);
    assert_eq!(refs::remove_packed(&rest, is_removed), rest);
}

fn check_reflog(before: &[u8], after: &[u8], now: &[u8]) {
    // Undoing no change changes nothing.
    assert_eq!(reflog::with_dropped(now, before, before), now);
    assert_eq!(reflog::without_added(now, before, before), now);
    assert_eq!(reflog::without_pruned(now, now, |_| true), now);

    assert!(has_lines_of(&reflog::with_dropped(now, before, after), now), "restoring entries damages another");
    assert!(has_lines_of(now, &reflog::without_added(now, before, after)));
    assert!(has_lines_of(before, &reflog::without_pruned(before, now, |id| id == b"1")));
    assert_eq!(reflog::newest_id(&reflog::without_added(after, b"", after)), None);
    assert!(!reflog::has_only_commits(before, after) || after.starts_with(before));
}

/// Returns whether `whole` has the lines of `part` that are not empty, in their order.
fn has_lines_of(whole: &[u8], part: &[u8]) -> bool {
    let mut rest = whole.split(|byte| *byte == b'\n');
    part.split(|byte| *byte == b'\n').all(|line| line.is_empty() || rest.any(|other| other == line))
}
