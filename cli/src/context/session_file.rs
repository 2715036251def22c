//! The file of `--session` carries a session token from one command to the next, so that reads see earlier writes.

use crate::exit::{CliError, OrFail};
use crate::{output_file, text_input};
use fulcrum_client::{Keyspace, Session};
use std::io;
use std::path::{Path, PathBuf};

/// The session file. It stores the session token as one line of text.
#[derive(Debug)]
pub struct SessionFile {
    /// The path and its session. `None` without `--session`; the methods then do nothing.
    configured: Option<(PathBuf, Session)>,
}

impl SessionFile {
    pub(super) fn open(path: Option<&Path>) -> Result<Self, CliError> {
        let Some(path) = path else {
            return Ok(SessionFile { configured: None });
        };

        let session = match text_input::read(path) {
            // An empty file starts a new session, so that a file created by `mktemp` works.
            Ok(text) if text.is_empty() => Session::new(),
            Ok(text) => Session::import(&text).map_err(|why| {
                let what = format!("cannot use the session file {}", path.display());
                CliError::usage(what, why).remedy("use another file, or remove this one to start a new session")
            })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Session::new(),
            Err(error) => return Err(CliError::file(format!("cannot read {}", path.display()), error)),
        };
        Ok(SessionFile { configured: Some((path.to_owned(), session)) })
    }

    /// Returns the session, if a file is configured.
    #[must_use]
    pub fn session(&self) -> Option<&Session> {
        self.configured.as_ref().map(|(_, session)| session)
    }

    /// Returns a handle that uses the session, if a file is configured.
    pub fn attach(&self, keyspace: Keyspace) -> Keyspace {
        match self.session() {
            Some(session) => keyspace.in_session(session),
            None => keyspace,
        }
    }

    /// Writes the current session token to the session file. The file is replaced atomically.
    pub fn save(&self) -> Result<(), CliError> {
        let Some((path, session)) = &self.configured else { return Ok(()) };
        output_file::write(path, (session.export() + "\n").as_bytes(), None)
            .or_fail(format!("cannot write the session file {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Exit;

    #[test]
    fn a_session_file_is_created_and_validated() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("session");
        let file = SessionFile::open(Some(&path)).unwrap();
        file.save().unwrap();
        assert!(SessionFile::open(Some(&path)).is_ok());
        std::fs::write(&path, "garbage").unwrap();
        let failure = SessionFile::open(Some(&path)).unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
        assert!(failure.remedy.is_some());
        assert!(SessionFile::open(None).unwrap().save().is_ok());
    }
}
