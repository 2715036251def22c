//! Reads secrets and their hashes from the files that the settings name.

use fulcrum_api::secret::{HASHED, PREFIX, Secret, SecretHash, parse};
use fulcrum_metadata::StartError;
use fulcrum_metadata::secret_files::warn_if_open;

/// Reads the hash of a secret from a file. The file contains either the secret with this id, or only the hash
/// (`sha256:<hexadecimal>`).
///
/// # Errors
/// If the file cannot be read or contains neither. The error does not repeat the contents.
pub(super) fn hash_in_file(key: &str, path: &std::path::Path, id: &str) -> Result<SecretHash, StartError> {
    let text = read(path)?;
    if let Some(hash) = text.strip_prefix(HASHED).and_then(SecretHash::from_hex) {
        return Ok(hash);
    }

    warn_if_open(key, path);
    secret_in(&text, id).map(|secret| secret.hash()).ok_or_else(|| {
        StartError::Config(format!(
            "{key}: {} contains neither a secret `{PREFIX}{id}_...` nor a hash `{HASHED}...`; create one with \
             `fulcrum token generate {id}`",
            path.display()
        ))
    })
}

/// Reads the secret with this id from a file.
///
/// # Errors
/// If the file cannot be read or does not contain the secret. The error does not repeat the contents.
pub(super) fn secret_in_file(key: &str, path: &std::path::Path, id: &str) -> Result<Secret, StartError> {
    warn_if_open(key, path);
    secret_in(&read(path)?, id).ok_or_else(|| {
        StartError::Config(format!(
            "{key}: {} contains no secret `{PREFIX}{id}_...`; create one with `fulcrum token generate {id}` and give \
             it to all services",
            path.display()
        ))
    })
}

fn read(path: &std::path::Path) -> Result<String, StartError> {
    let text = std::fs::read_to_string(path).map_err(|error| StartError::file("read", path, error))?;
    Ok(text.trim().to_owned())
}

fn secret_in(text: &str, wanted: &str) -> Option<Secret> {
    let (id, secret) = parse(text)?;
    (id == wanted).then_some(secret)
}
#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::secret::{INTERNAL, ROOT};

    #[test]
    fn a_file_can_contain_the_secret_or_its_hash() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("secret");
        let secret = Secret::random().unwrap();
        let hashed = |text: &str| {
            std::fs::write(&path, text).unwrap();
            hash_in_file("auth.root_token_file", &path, ROOT)
        };
        assert_eq!(hashed(&format!("{}\n", secret.to_text(ROOT))).unwrap(), secret.hash());
        assert_eq!(hashed(&format!("sha256:{}", secret.hash().to_hex())).unwrap(), secret.hash());
        let other = secret.to_text(INTERNAL);
        let refused = hashed(&other).unwrap_err().to_string();
        assert!(refused.contains("auth.root_token_file") && !refused.contains(&other), "{refused}");
        assert!(secret_in_file("key", &path, INTERNAL).is_ok());
        assert!(secret_in_file("key", &folder.path().join("none"), INTERNAL).is_err());
    }
}
