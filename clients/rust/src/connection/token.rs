//! The access token that the client sends with every call and stream. It never appears in `Debug` output, logs or
//! errors.

use crate::values::error::Error;
use fulcrum_api::secret;
use fulcrum_api::secret::mask;
use http::HeaderValue;
use parking_lot::Mutex;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// Environment variable with the path of a token file.
const FILE_VARIABLE: &str = "FULCRUM_TOKEN_FILE";
/// Environment variable with the token itself.
const TEXT_VARIABLE: &str = "FULCRUM_TOKEN";
/// Minimum time between two checks of a token file.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// An access token, given as text or as a file. The client reads the file again when it changes.
///
/// ```
/// use fulcrum_client::{Config, Token};
///
/// let token = Token::new(&format!("fulcrum_00000000000000ff_{}", "0".repeat(64)))?;
/// let config = Config::new("http://127.0.0.1:7400").token(token);
/// assert!(!format!("{config:?}").contains("0000"));
/// # Ok::<(), fulcrum_client::Error>(())
/// ```
#[derive(Clone)]
pub struct Token(TokenSource);

#[derive(Clone)]
enum TokenSource {
    Text(HeaderValue),
    File(Arc<TokenFile>),
}

struct TokenFile {
    path: PathBuf,
    loaded: Mutex<LoadedToken>,
}

/// The token that a file contained when it was last read.
struct LoadedToken {
    header: HeaderValue,
    /// The file's modification time, if the system reports one.
    modified_at: Option<SystemTime>,
    checked_at: Instant,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            TokenSource::Text(_) => f.write_str("Token(..)"),
            TokenSource::File(file) => write!(f, "Token({})", file.path.display()),
        }
    }
}

impl Token {
    /// Creates a token from its text, `fulcrum_<id>_<secret>`.
    ///
    /// # Errors
    /// The text is not a token. The error does not repeat the text.
    pub fn new(text: &str) -> Result<Self, Error> {
        let Some(header) = parse_header(text) else {
            let reason = "invalid token; expected fulcrum_<id>_<secret>, as printed by `fulcrum token create`".into();
            return Err(Error::Config { reason });
        };
        Ok(Self(TokenSource::Text(header)))
    }

    /// Reads a token from a file, now and whenever the file changes. Replacing the token needs no restart.
    ///
    /// # Errors
    /// The file cannot be read or does not contain a token.
    pub fn from_file(path: impl Into<PathBuf>) -> Result<Self, Error> {
        let path = path.into();
        let loaded = LoadedToken::read(&path)?;
        Ok(Self(TokenSource::File(Arc::new(TokenFile { path, loaded: Mutex::new(loaded) }))))
    }

    /// Reads the token from the environment: from the file named in `FULCRUM_TOKEN_FILE`, else from `FULCRUM_TOKEN`.
    /// Returns `None` if neither is set.
    ///
    /// # Errors
    /// The file cannot be read, or the file or variable does not contain a token.
    pub fn from_env() -> Result<Option<Self>, Error> {
        if let Some(path) = std::env::var_os(FILE_VARIABLE).filter(|path| !path.is_empty()) {
            return Self::from_file(path).map(Some);
        }
        match std::env::var(TEXT_VARIABLE) {
            Ok(text) if !text.is_empty() => Self::new(&text).map(Some),
            _ => Ok(None),
        }
    }

    /// Returns the value of the `authorization` header. If the file can no longer be read or contains no token, the
    /// previous token stays in use.
    pub(crate) fn header(&self) -> HeaderValue {
        match &self.0 {
            TokenSource::Text(header) => header.clone(),
            TokenSource::File(file) => file.header(),
        }
    }

    /// Like [`Self::header`], but reads the file now. Call it when a server has rejected the token.
    pub(crate) fn fresh_header(&self) -> HeaderValue {
        if let TokenSource::File(file) = &self.0 {
            file.reload(&mut file.loaded.lock());
        }
        self.header()
    }

    /// Whether both tokens have the same text, or come from the same file.
    pub(crate) fn has_source_of(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (TokenSource::Text(ours), TokenSource::Text(theirs)) => ours == theirs,
            (TokenSource::File(ours), TokenSource::File(theirs)) => Arc::ptr_eq(ours, theirs),
            _ => false,
        }
    }
}

impl TokenFile {
    fn header(&self) -> HeaderValue {
        let mut loaded = self.loaded.lock();
        if loaded.checked_at.elapsed() < CHECK_EVERY {
            return loaded.header.clone();
        }

        loaded.checked_at = Instant::now();
        if modification_time(&self.path) != loaded.modified_at {
            self.reload(&mut loaded);
        }
        loaded.header.clone()
    }

    fn reload(&self, loaded: &mut LoadedToken) {
        match LoadedToken::read(&self.path) {
            Ok(newer) => *loaded = newer,
            Err(reason) => tracing::warn!(%reason, "cannot reload the token file; still using the previous token"),
        }
    }
}

impl LoadedToken {
    fn read(path: &Path) -> Result<Self, Error> {
        // Read the time before the content. If the file changes between the two reads, the next check reloads it.
        let modified_at = modification_time(path);
        let name = mask(&path.to_string_lossy());
        let text = std::fs::read_to_string(path)
            .map_err(|error| Error::Config { reason: format!("cannot read the token file {name}: {error}") })?;

        let Some(header) = parse_header(&text) else {
            let reason = format!(
                "the token file {name} does not contain a valid token; expected one line: fulcrum_<id>_<secret>"
            );
            return Err(Error::Config { reason });
        };
        Ok(Self { header, modified_at, checked_at: Instant::now() })
    }
}

/// Returns the `authorization` header for a text, if the text is a token.
fn parse_header(text: &str) -> Option<HeaderValue> {
    let text = text.trim_start_matches('\u{feff}').trim();
    secret::parse(text)?;

    let mut header = HeaderValue::from_str(&format!("Bearer {text}")).ok()?;
    header.set_sensitive(true);
    Some(header)
}

fn modification_time(path: &Path) -> Option<SystemTime> {
    std::fs::metadata(path).ok()?.modified().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(digit: char) -> String {
        format!("fulcrum_00000000000000ff_{}", String::from(digit).repeat(64))
    }

    #[test]
    fn errors_do_not_repeat_an_invalid_token() {
        let error = Token::new("hunter2").unwrap_err().to_string();
        assert!(!error.contains("hunter2"), "{error}");
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        assert!(Token::from_file(&path).is_err());
        std::fs::write(&path, "hunter2").unwrap();
        let error = Token::from_file(&path).unwrap_err().to_string();
        assert!(error.contains("token") && !error.contains("hunter2"), "{error}");
    }

    #[test]
    fn errors_do_not_repeat_a_token_in_place_of_a_path() {
        let as_tls = crate::Config::new("localhost:1").tls(crate::Tls::by(text('a'))).unwrap_err();
        for error in [Token::from_file(Path::new(&text('a'))).unwrap_err(), as_tls] {
            assert!(error.to_string().contains("00ff_***") && !error.to_string().contains("aaaa"), "{error}");
        }
    }

    #[test]
    fn debug_output_hides_the_token() {
        let token = Token::new(&text('a')).unwrap();
        assert!(!format!("{token:?} {:?}", token.header()).contains("aaaa"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_file_is_read_again_when_it_changes() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        let replace = |text: &str, at: u64| {
            std::fs::write(&path, text).unwrap();
            let file = std::fs::File::options().write(true).open(&path).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(at)).unwrap();
        };
        replace(&text('a'), 1);
        let token = Token::from_file(&path).unwrap();
        replace(&format!("\u{feff}{}\r\n", text('b')), 2);
        assert!(
            token.header() == format!("Bearer {}", text('a')).as_str(),
            "the file is checked at most once per second"
        );
        tokio::time::advance(CHECK_EVERY).await;
        assert!(token.header() == format!("Bearer {}", text('b')).as_str());
        replace("nonsense", 3);
        tokio::time::advance(CHECK_EVERY).await;
        assert!(token.header() == format!("Bearer {}", text('b')).as_str());
    }
}
