//! The folders that `fulcrum setup` writes. They contain secrets, so only their owner can read them.

use crate::exit::{CliError, OrFail};
use crate::{output_file, text_input};
use std::fs::DirBuilder;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

const FILE_MODE: u32 = 0o600;
const FOLDER_MODE: u32 = 0o700;

/// A folder of text files. The first write creates it.
pub(super) struct Folder(PathBuf);

impl Folder {
    pub(super) fn at(path: &Path) -> Self {
        Self(path.to_owned())
    }

    /// Creates a folder. Fails if it exists, because it may have the only keys of a running cluster.
    pub(super) fn create_new(path: &Path) -> Result<Self, CliError> {
        let what = format!("cannot create {}", path.display());
        match DirBuilder::new().mode(FOLDER_MODE).create(path) {
            Ok(()) => Ok(Self::at(path)),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                let failure = CliError::file(what, "it already exists; no file was written");
                Err(failure.remedy("name a new directory, or use `fulcrum setup add` or `fulcrum setup renew`"))
            }
            Err(error) => Err(CliError::file(what, error)),
        }
    }

    pub(super) fn child(&self, name: &str) -> Self {
        Self(self.0.join(name))
    }

    pub(super) fn read(&self, name: &str) -> Result<String, CliError> {
        let path = self.0.join(name);
        text_input::read(&path).map_err(|error| {
            CliError::file(format!("cannot read {}", path.display()), error)
                .remedy("name a directory that `fulcrum setup create` has completed")
        })
    }

    /// Creates or replaces a file atomically. The file ends with one line break.
    pub(super) fn write(&self, name: &str, text: &str) -> Result<(), CliError> {
        let path = self.0.join(name);
        let what = format!("cannot write {}", path.display());
        DirBuilder::new().recursive(true).mode(FOLDER_MODE).create(&self.0).or_fail(&what)?;

        let content = format!("{}\n", text.trim_end());
        output_file::write(&path, content.as_bytes(), Some(FILE_MODE)).or_fail(&what)
    }
}
