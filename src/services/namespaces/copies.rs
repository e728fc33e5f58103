//! Recognises the names under which merges, editors and databases keep a file's content beside it.

const CONFLICT_TAG: &[u8] = b".conflict-";
/// How often a copy of a copy is traced back, as for the swap file of a conflict copy.
const MAX_GENERATIONS: usize = 3;
/// What editors, patch(1), merge tools and SQLite append to a name.
const SUFFIXES: [&str; 11] =
    ["~", ".bak", ".orig", ".rej", ".save", ".swp", "___jb_tmp___", "___jb_old___", "-wal", "-shm", "-journal"];

/// Returns the names that `name` may be a copy of. For most names there are none.
pub(super) fn originals(name: &[u8]) -> Vec<Vec<u8>> {
    let mut found = direct_originals(name);
    let mut traced = 0;
    for _ in 1..MAX_GENERATIONS {
        let older: Vec<_> = found.iter().skip(traced).flat_map(|name| direct_originals(name)).collect();
        traced = found.len();
        found.extend(older);
    }
    found
}

/// Returns `NAME.EXT` for `NAME.conflict-LABEL.EXT`.
pub(super) fn conflict_original(name: &[u8]) -> Option<Vec<u8>> {
    let start = name.windows(CONFLICT_TAG.len()).rposition(|part| part == CONFLICT_TAG)?;
    let (stem, tagged) = name.split_at_checked(start)?;
    let label = tagged.get(CONFLICT_TAG.len()..)?;
    let extension = label.iter().position(|byte| *byte == b'.').and_then(|dot| label.get(dot..));
    Some([stem, extension.unwrap_or_default()].concat())
}

fn direct_originals(name: &[u8]) -> Vec<Vec<u8>> {
    let mut stems: Vec<&[u8]> = SUFFIXES.iter().filter_map(|suffix| name.strip_suffix(suffix.as_bytes())).collect();
    // Emacs's auto-save files.
    stems.extend(name.strip_prefix(b"#").and_then(|rest| rest.strip_suffix(b"#")));
    // The numbered backups of Emacs and cp(1), and of nano.
    stems.extend(name.strip_suffix(b"~").and_then(|rest| without_number(rest)?.strip_suffix(b".~")));
    stems.extend(without_number(name).and_then(|rest| rest.strip_suffix(b".save.")));
    // Vim and Kate put a dot in front, which Vim leaves out if the name has one.
    let swapped = match name {
        [stem @ .., b'.', b's', b'w', b'a'..=b'p'] => Some(stem),
        _ => name.strip_suffix(b".un~").or_else(|| name.strip_suffix(b".kate-swp")),
    };
    if let Some(dotted @ [b'.', plain @ ..]) = swapped {
        stems.extend([dotted, plain]);
    }
    let stems = stems.into_iter().map(<[u8]>::to_vec).chain(conflict_original(name));
    stems.filter(|stem| !stem.is_empty()).collect()
}

fn without_number(name: &[u8]) -> Option<&[u8]> {
    let digits = name.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
    name.get(..name.len() - digits).filter(|_| digits > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_lead_back_to_their_original() {
        for (original, copies) in [
            (".env", ".env.conflict-b-2030-01-02 .env.swp ..env.swo .env~ .env.~12~ #.env# .env.save.1 .env.un~"),
            ("a.key", "a.conflict-b-2030-01-02-2.key .a.key.swn .a.key.kate-swp .a.conflict-b.key.swp a.key.bak"),
            ("app.db", "app.db-wal app.db-journal app.conflict-b-2030-01-02.db-wal"),
        ] {
            for copy in copies.split(' ') {
                assert!(originals(copy.as_bytes()).contains(&original.into()), "{copy}");
            }
        }
    }

    #[test]
    fn other_names_are_no_copies() {
        for name in [".env", ".env.example", "movie.swf", "conflict-notes", "~", "#", "v1.2", ""] {
            assert_eq!(originals(name.as_bytes()), Vec::<Vec<u8>>::new(), "{name}");
        }
    }
}
