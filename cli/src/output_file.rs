//! Output files of commands.
//!
//! A regular file is written under a temporary name and renamed when it is complete. A device, a pipe or an open file
//! of this process (`/dev/stdout`) is written directly, because replacing it with a regular file would damage the
//! system. If the path is a symbolic link, the data goes to the link's target and the link is kept.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Maximum number of symbolic links to follow, as in Linux.
const LINKS_MAX: u32 = 40;
/// Permissions of a new file, before the umask applies.
const DEFAULT_MODE: u32 = 0o666;

/// A file that is being written. Dropping it without [`OutputFile::finish`] removes an unfinished regular file.
#[derive(Debug)]
pub struct OutputFile {
    file: File,
    /// `None` if the target is written directly.
    unfinished: Option<PendingRename>,
}

/// The rename that completes a regular file.
#[derive(Debug)]
struct PendingRename {
    temporary: PathBuf,
    target: PathBuf,
}

impl OutputFile {
    /// Opens the file. `mode` sets its permissions. Without `mode`, an existing file keeps its permissions.
    ///
    /// # Errors
    /// The file cannot be opened or created.
    pub fn create(path: &Path, mode: Option<u32>) -> io::Result<Self> {
        let path = target_of(path)?;
        let existing = match fs::metadata(&path) {
            Ok(metadata) => Some(metadata),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };

        // Write directly to anything that a rename must not replace.
        if is_open_file(&path) || existing.as_ref().is_some_and(|existing| !existing.is_file()) {
            let file = File::options().append(true).open(&path)?;
            return Ok(Self { file, unfinished: None });
        }

        // A killed process with the same id may have left its temporary file.
        let mut temporary = path.clone().into_os_string();
        temporary.push(format!(".{}.part", std::process::id()));
        match fs::remove_file(&temporary) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }

        let file = File::options().write(true).create_new(true).mode(mode.unwrap_or(DEFAULT_MODE)).open(&temporary)?;
        let output = Self { file, unfinished: Some(PendingRename { temporary: temporary.into(), target: path }) };
        if mode.is_none()
            && let Some(existing) = existing
        {
            output.file.set_permissions(existing.permissions())?;
        }
        Ok(output)
    }

    /// Returns whether the data goes to a temporary `.part` file, which dropping this value removes. If a signal kills
    /// the process before the drop, that file remains.
    #[must_use]
    pub fn is_unfinished(&self) -> bool {
        self.unfinished.is_some()
    }

    /// Returns a second handle to write to the file.
    ///
    /// # Errors
    /// The process has no file descriptors left.
    pub fn writer(&self) -> io::Result<File> {
        self.file.try_clone()
    }

    /// Syncs a regular file to disk and renames it to its final name.
    ///
    /// # Errors
    /// Syncing or renaming failed. An existing file with the final name is unchanged.
    pub fn finish(mut self) -> io::Result<()> {
        if let Some(rename) = &self.unfinished {
            self.file.sync_all()?;
            fs::rename(&rename.temporary, &rename.target)?;
        }
        self.unfinished = None;
        Ok(())
    }
}

impl Drop for OutputFile {
    fn drop(&mut self) {
        if let Some(rename) = &self.unfinished {
            // If removing fails, the remaining file is recognizable by its `.part` extension.
            let _ = fs::remove_file(&rename.temporary);
        }
    }
}

/// Writes a whole file. See [`OutputFile::create`].
///
/// # Errors
/// The file cannot be written. An existing regular file with this name is unchanged.
pub fn write(path: &Path, content: &[u8], mode: Option<u32>) -> io::Result<()> {
    let mut output = OutputFile::create(path, mode)?;
    output.file.write_all(content)?;
    output.finish()
}

/// Resolves symbolic links, even if the final target does not exist yet.
fn target_of(path: &Path) -> io::Result<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        if is_open_file(&path) {
            return Ok(path);
        }
        match fs::read_link(&path) {
            Ok(target) => path = path.parent().unwrap_or(Path::new("")).join(target),
            // The path is not a link, or does not exist.
            Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::NotFound) => return Ok(path),
            Err(error) => return Err(error),
        }
    }
    Err(io::Error::other("too many symbolic links"))
}

/// Returns whether the path names an open file descriptor, such as `/dev/stdout`. Such a path is a symbolic link. It
/// must not be resolved, because the process that opened the file writes at its own file offset.
fn is_open_file(path: &Path) -> bool {
    let folder = path.parent().and_then(|folder| fs::canonicalize(folder).ok());
    folder.is_some_and(|folder| folder.starts_with("/proc") || folder.starts_with("/dev/fd"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::os::unix::fs::{FileTypeExt, PermissionsExt, symlink};

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        let mut names: Vec<String> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn a_file_appears_only_when_complete_and_keeps_its_permissions() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        write(&path, b"old", Some(0o600)).unwrap();
        let unfinished = OutputFile::create(&path, None).unwrap();
        unfinished.writer().unwrap().write_all(b"half").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"old");
        drop(unfinished);
        write(&path, b"new", None).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(names(folder.path()), ["file"]);
    }

    #[test]
    fn symbolic_links_stay_and_their_targets_are_written() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        symlink("second", path("first")).unwrap();
        symlink("target", path("second")).unwrap();
        write(&path("first"), b"1", None).unwrap();
        write(&path("first"), b"2", None).unwrap();
        assert_eq!(fs::read(path("target")).unwrap(), b"2");
        assert!(path("first").is_symlink() && path("second").is_symlink());
        symlink("circle", path("circle")).unwrap();
        assert!(write(&path("circle"), b"", None).is_err());
    }

    #[test]
    fn pipes_and_devices_are_written_directly() {
        let folder = tempfile::tempdir().unwrap();
        let pipe = folder.path().join("pipe");
        let made = std::process::Command::new("mkfifo").arg(&pipe).status().unwrap();
        assert!(made.success());
        let reader = std::thread::spawn({
            let pipe = pipe.clone();
            move || {
                let mut read = String::new();
                File::open(pipe).unwrap().read_to_string(&mut read).unwrap();
                read
            }
        });
        write(&pipe, b"through", None).unwrap();
        assert_eq!(reader.join().unwrap(), "through");
        assert!(fs::symlink_metadata(&pipe).unwrap().file_type().is_fifo());
        symlink("/dev/null", folder.path().join("null")).unwrap();
        write(&folder.path().join("null"), b"gone", None).unwrap();
        assert_eq!(names(folder.path()), ["null", "pipe"]);
    }

    #[test]
    fn an_open_file_is_appended_to() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let log = File::create(&path).unwrap();
        (&log).write_all(b"before ").unwrap();
        let descriptor = std::os::fd::AsRawFd::as_raw_fd(&log);
        write(Path::new(&format!("/dev/fd/{descriptor}")), b"after", None).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"before after");
        assert_eq!(names(folder.path()), ["log"]);
    }
}
