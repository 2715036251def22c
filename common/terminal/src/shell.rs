//! Quotes the words of commands that users copy into a shell.

use crate::text::visible;
use std::ffi::OsStr;

/// Formats a path or other text as one word of a shell command.
///
/// Text with control characters or invalid UTF-8 gets the form `$'...'` of POSIX.1-2024, in which the terminal sees
/// only escape sequences.
#[must_use]
pub fn shell_quote(text: impl AsRef<OsStr>) -> String {
    let bytes = text.as_ref().as_encoded_bytes();
    let shown = visible(bytes);
    if shown.as_bytes() != bytes {
        return format!("$'{}'", bytes.escape_ascii());
    }

    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._:+-@,".contains(byte);
    if !bytes.is_empty() && bytes.iter().all(is_plain) {
        return shown;
    }
    format!("'{}'", shown.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::ffi::OsStrExt;
    use std::process::Command;

    #[test]
    fn a_shell_reads_back_the_same_bytes() {
        assert_eq!(shell_quote("/var/backups/2027-01-09"), "/var/backups/2027-01-09");
        let texts: [&[u8]; 7] = [
            b"",
            b"my certs",
            b"it's $HOME; `id` *!",
            b"~\\",
            "日本".as_bytes(),
            b"a\n'\x1b]0;b\x07\\",
            b"\xc2\x9b\xffa",
        ];
        for text in texts {
            let word = shell_quote(OsStr::from_bytes(text));
            assert!(!word.contains(char::is_control), "{word:?}");
            let printed = Command::new("bash").args(["-c", &format!("printf %s. {word}")]).output().unwrap();
            assert_eq!(printed.stdout, [text, b"."].concat(), "{word}");
        }
    }
}
