//! [`Pointer`]: the path in a `.git` file, or in the file `gitdir` or `commondir` of a git directory.

#[derive(Clone, Copy)]
pub struct Pointer<'a> {
    path: &'a [u8],
    is_accepted_by_git: bool,
}

impl<'a> Pointer<'a> {
    /// Parses the text of the file with this name.
    pub fn parse(file_name: &[u8], text: &'a [u8]) -> Option<Pointer<'a>> {
        if file_name != b".git" {
            return Some(Pointer::bare(text));
        }
        match text.strip_prefix(b"gitdir:")? {
            [b' ', path @ ..] => Some(Pointer { path, is_accepted_by_git: true }),
            path => Some(Pointer { path, is_accepted_by_git: false }),
        }
    }

    /// Parses a file `gitdir` or `commondir`, which has only the path.
    pub fn bare(text: &'a [u8]) -> Pointer<'a> {
        Pointer { path: text, is_accepted_by_git: true }
    }

    /// The path as git reads it, with any spaces at its ends. Use this to decide that something is allowed.
    pub fn exact(self) -> Option<&'a [u8]> {
        let mut path = self.path;
        while let [rest @ .., b'\n' | b'\r'] = path {
            path = rest;
        }
        self.is_accepted_by_git.then_some(path)
    }

    /// The path without white space at its ends, even if git would refuse the file.
    pub fn trimmed(self) -> &'a [u8] {
        self.path.trim_ascii()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_path_keeps_its_spaces() {
        for (name, text, exact, trimmed) in [
            (".git", "gitdir: a\r\n", Some("a"), Some("a")),
            (".git", "gitdir:  a \n", Some(" a "), Some("a")),
            (".git", "gitdir:a", None, Some("a")),
            (".git", "a", None, None),
            ("commondir", "gitdir: a\n", Some("gitdir: a"), Some("gitdir: a")),
        ] {
            let pointer = Pointer::parse(name.as_bytes(), text.as_bytes());
            assert_eq!(pointer.and_then(Pointer::exact), exact.map(str::as_bytes), "{text}");
            assert_eq!(pointer.map(Pointer::trimmed), trimmed.map(str::as_bytes), "{text}");
        }
    }
}
