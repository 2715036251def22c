//! Checks the permissions of files that contain secrets.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Logs a warning if every user of the machine can read a secret file. `setting` is the configuration key that names
/// the file.
///
/// The check follows symbolic links, because mounted secrets are links. A group-readable file causes no warning,
/// because Kubernetes pods read secrets through group permissions.
pub fn warn_if_open(setting: &str, path: &Path) {
    if is_open(path) {
        tracing::warn!(
            setting,
            file = %path.display(),
            "this secret file is world-readable; set its mode to 0600 (0440 for group access), and \
             replace the secret if it may have been read"
        );
    }
}

fn is_open(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|about| about.permissions().mode() & 0o004 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_open_if_other_users_can_read_it_or_its_link_target() {
        let folder = tempfile::tempdir().unwrap();
        let (file, link) = (folder.path().join("file"), folder.path().join("link"));
        std::fs::write(&file, "secret").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let open = |mode: u32| {
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
            (is_open(&file), is_open(&link))
        };
        assert_eq!(open(0o644), (true, true));
        assert_eq!(open(0o604), (true, true));
        for closed in [0o600, 0o400, 0o640, 0o440] {
            assert_eq!(open(closed), (false, false), "{closed:o}");
        }
        assert!(!is_open(&folder.path().join("none")), "a missing file must not count as open");
    }
}
