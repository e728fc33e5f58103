//! Quotes the words of the commands that messages suggest.

use std::ffi::OsStr;

use nexus_kernel::util::text::printable;

/// Quotes a name or path in a command that the user will paste into a shell. Others may have chosen the name.
pub fn shell_word(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref().to_string_lossy();
    let is_plain = word.chars().all(|c| c.is_alphanumeric() || "/._-+,@%:=".contains(c));
    if is_plain { word.into_owned() } else { format!("'{}'", printable(&*word).to_string().replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_add_to_a_printed_command() {
        assert_eq!(shell_word("refs/nexus/try@fix-1.x_y"), "refs/nexus/try@fix-1.x_y");
        assert_eq!(shell_word("my fix"), "'my fix'");
        assert_eq!(shell_word("a;$(id)'b"), r"'a;$(id)'\''b'");
    }
}
