//! Reads secrets and their hashes from the files that the settings name.
//!
//! A file has one secret per line. A service accepts all of them, so that a secret can be replaced one service at a
//! time. Errors never repeat the contents of a file.

use fulcrum_api::secret::{HASHED, INTERNAL, PREFIX, ROOT, Secret, SecretHash, parse};
use fulcrum_metadata::StartError;
use fulcrum_metadata::secret_files::warn_if_open;
use std::path::Path;

/// Reads the hashes of the root tokens. A line has either a token, or only its hash (`sha256:<hexadecimal>`).
pub(super) fn root_hashes(path: &Path) -> Result<Vec<SecretHash>, StartError> {
    let key = "auth.root_token_file";
    read_lines(key, path, ROOT, |line| {
        if let Some(digits) = line.strip_prefix(HASHED) {
            return SecretHash::from_hex(digits);
        }
        warn_if_open(key, path);
        secret_in(line, ROOT).map(|secret| secret.hash())
    })
}

/// Reads the internal secrets, in the order of their lines.
pub(super) fn internal_secrets(path: &Path) -> Result<Vec<Secret>, StartError> {
    let key = "auth.internal_secret_file";
    warn_if_open(key, path);
    read_lines(key, path, INTERNAL, |line| secret_in(line, INTERNAL))
}

/// Parses each line that is not blank. Fails if a line is invalid, or if there is none. `key` names the setting.
fn read_lines<T>(
    key: &str,
    path: &Path,
    id: &str,
    parse_line: impl Fn(&str) -> Option<T>,
) -> Result<Vec<T>, StartError> {
    let text = std::fs::read_to_string(path).map_err(|error| StartError::file("read", path, error))?;
    let parsed: Option<Vec<T>> = text.trim_start_matches('\u{feff}').split_whitespace().map(parse_line).collect();
    match parsed {
        Some(entries) if !entries.is_empty() => Ok(entries),
        _ => Err(StartError::Config(format!(
            "{key}: {} is empty, or has a line that is no secret `{PREFIX}{id}_...`; create one with `fulcrum token \
             generate {id}` and give it to all services",
            path.display()
        ))),
    }
}

fn secret_in(text: &str, wanted: &str) -> Option<Secret> {
    let (id, secret) = parse(text)?;
    (id == wanted).then_some(secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_must_be_a_secret_or_its_hash() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("secret");
        let secret = Secret::random().unwrap();
        let hashed = |text: &str| {
            std::fs::write(&path, text).unwrap();
            root_hashes(&path)
        };
        let both = format!("\u{feff}{}\r\n\nsha256:{}\n", secret.to_text(ROOT), secret.hash().to_hex());
        assert_eq!(hashed(&both).unwrap(), [secret.hash(); 2]);
        assert!(hashed("\n").is_err() && hashed(&format!("{both}x")).is_err());
        let other = secret.to_text(INTERNAL);
        let refused = hashed(&other).unwrap_err().to_string();
        assert!(refused.contains("auth.root_token_file") && !refused.contains(&other), "{refused}");
        assert!(internal_secrets(&path).is_ok());
        assert!(internal_secrets(&folder.path().join("none")).is_err());
    }
}
