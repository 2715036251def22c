//! State shared by all commands: global options, client, session file and output functions.
//!
//! Results go to standard output, through [`Context::show`]. Messages go to standard error, through [`note`]. The
//! session file (`--session`) carries a session token from one command to the next, so that reads see earlier writes.

use crate::args::{CausalArgs, Global, KeyArgs, Output, ReadArgs};
use crate::exit::{CliError, Exit, OrFail};
use crate::output_file;
use crate::render::{Paint, indented_json, read_receipt_line, write_receipt_line};
use crate::value::Encoding;
use bytes::Bytes;
use fulcrum_client::{Admin, Client, Config, Get, Keyspace, Scan, Session, Tls, Token, Write};
use fulcrum_types::{Receipt, TraceContext};
use serde::Serialize;
use serde_json::{Value, json};
use std::fmt::Display;
use std::io::{self, IsTerminal, Read, Write as _};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The trace context of the command, if it is traced. A process runs only one command.
pub(crate) static COMMAND_TRACE: OnceLock<TraceContext> = OnceLock::new();

/// Result of a command.
pub type CommandResult = Result<Exit, CliError>;

/// Global options and output style of a command.
#[derive(Clone, Debug)]
pub struct Context {
    /// The global options.
    pub global: Global,
    /// Colours and width of standard output.
    pub paint: Paint,
}

impl Context {
    /// Creates a context from the global options.
    #[must_use]
    pub fn new(global: Global) -> Self {
        let paint = Paint::for_stdout();
        Context { global, paint }
    }

    /// Returns whether results are printed as JSON.
    #[must_use]
    pub fn json(&self) -> bool {
        self.global.output == Output::Json
    }

    /// Connects to the configured routers.
    pub async fn client(&self) -> Result<Client, CliError> {
        let mut addresses = self.global.router.iter();
        let first = addresses.next().cloned().unwrap_or_default();
        let mut config = Config::new(first);
        for address in addresses {
            config = config.or(address);
        }

        config = self
            .with_encryption(config.deadline(self.global.deadline))?
            .trace_parent(|| COMMAND_TRACE.get().copied())
            .token_in_clear(self.global.token_in_clear);
        if let Some(token) = self.token()? {
            config = config.token(token);
        }
        Client::connect(config).await.or_fail("cannot connect")
    }

    /// Connects to the configured routers, for operator requests.
    pub async fn admin(&self) -> Result<Admin, CliError> {
        Ok(self.client().await?.admin())
    }

    /// Returns the authentication token from the token file, if one is configured, else from the environment.
    fn token(&self) -> Result<Option<Token>, CliError> {
        let token = match self.global.token_file.as_deref() {
            Some(path) if !path.as_os_str().is_empty() => Token::from_file(path).map(Some),
            _ => Token::from_env(),
        };
        token.or_fail("cannot use the token")
    }

    /// Applies the encryption options.
    fn with_encryption(&self, config: Config) -> Result<Config, CliError> {
        let global = &self.global;
        let Some(authority) = &global.tls_ca else {
            if global.tls_cert.is_some() || global.tls_key.is_some() || global.tls_server_name.is_some() {
                let why = "the other --tls options require --tls-ca";
                return Err(CliError::usage("invalid encryption options", why).remedy("add --tls-ca FILE"));
            }
            return Ok(config);
        };

        let mut tls = Tls::by(authority);
        match (&global.tls_cert, &global.tls_key) {
            (Some(certificate), Some(key)) => tls = tls.certificate(certificate, key),
            (None, None) => {}
            _ => {
                let why = "--tls-cert and --tls-key must be used together";
                return Err(CliError::usage("invalid encryption options", why).remedy("set both options or neither"));
            }
        }
        if let Some(name) = &global.tls_server_name {
            tls = tls.server_name(name);
        }
        config.tls(tls).or_fail("cannot set up encryption")
    }

    /// Returns a client handle for the keyspace `name`, and the session file. If a session file is configured, the
    /// handle uses the session stored in that file.
    pub async fn keyspace(&self, name: &str) -> Result<(Keyspace, SessionFile), CliError> {
        let (client, file) = self.client_in_session().await?;
        let keyspace = file.attach(client.keyspace(name));
        Ok((keyspace, file))
    }

    /// Returns a client, and the session file if one is configured.
    pub async fn client_in_session(&self) -> Result<(Client, SessionFile), CliError> {
        let file = SessionFile::open(self.global.session.as_deref())?;
        Ok((self.client().await?, file))
    }

    /// Writes a JSON document to standard output. See [`indented_json`].
    pub fn print_json(&self, value: &Value) -> Result<(), CliError> {
        print(format!("{}\n", indented_json(value)))
    }

    /// Prints the result of a command that has succeeded: `result` with `-o json`, and otherwise `text`.
    pub fn show(&self, result: impl Serialize, text: impl AsRef<[u8]>) -> CommandResult {
        if self.json() {
            self.print_json(&json!(result))?;
        } else {
            print(text)?;
        }
        Ok(Exit::Ok)
    }

    /// Prints the receipt of a read to standard error, which keeps it out of piped output. Prints only in text mode,
    /// and only on a terminal or with `-v`.
    pub fn show_receipt(&self, receipt: &Receipt) {
        self.show_detail(&read_receipt_line(receipt));
    }

    /// Like [`Self::show_receipt`], for a write.
    pub fn show_write_receipt(&self, receipt: &Receipt) {
        self.show_detail(&write_receipt_line(receipt));
    }

    fn show_detail(&self, line: &str) {
        let wants_details = self.global.verbose > 0 || io::stderr().is_terminal();
        if wants_details && !self.json() {
            note(Paint::for_stderr().dim(line));
        }
    }
}

/// Writes to standard output. A closed pipe is not an error, as in `fulcrum scan | head`.
pub fn print(text: impl AsRef<[u8]>) -> Result<(), CliError> {
    let mut output = io::stdout().lock();
    let written = output.write_all(text.as_ref()).and_then(|()| output.flush());
    match written {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(CliError::file("cannot write to standard output", error))
        }
        _ => Ok(()),
    }
}

/// Writes a message line to standard error.
pub fn note(text: impl Display) {
    // Ignore the error: if standard error is closed, there is no way to report it.
    let _ = writeln!(io::stderr(), "{text}");
}

/// Announces a step that can overwrite or destroy data. Every command does so before it changes anything.
pub fn show_plan(step: impl Display) {
    note(format!("plan: {step}"));
}

/// Asks a question on standard error. Returns whether the answer on standard input is yes.
pub fn confirm(question: &str) -> Result<bool, CliError> {
    let what = "cannot ask for confirmation";
    write!(io::stderr(), "{question} [y/N] ").or_fail(what)?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).or_fail(what)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Applies the consistency levels from the command line to a read.
pub fn at_levels<'a>(mut get: Get<'a>, read: &ReadArgs) -> Get<'a> {
    if let Some(level) = read.level {
        get = get.at(level);
    }
    if let Some(quorum) = read.read_quorum {
        get = get.quorum(quorum);
    }
    if let Some(target) = read.within {
        get = get.latency_target(target);
    }
    for level in &read.accept {
        get = get.or_at(*level);
    }
    get
}

/// Applies the consistency levels from the command line to a scan.
pub fn scan_at_levels(mut scan: Scan, read: &ReadArgs) -> Scan {
    if let Some(level) = read.level {
        scan = scan.at(level);
    }
    if let Some(quorum) = read.read_quorum {
        scan = scan.quorum(quorum);
    }
    if let Some(target) = read.within {
        scan = scan.latency_target(target);
    }
    for level in &read.accept {
        scan = scan.or_at(*level);
    }
    scan
}

impl CausalArgs {
    /// Applies these options to a put or delete.
    pub fn apply<'a>(&self, mut write: Write<'a>) -> Write<'a> {
        if let Some(quorum) = self.write_quorum {
            write = write.quorum(quorum);
        }
        match &self.context {
            Some(context) => write.context(context.clone()),
            None if self.blind => write.blind(),
            None => write,
        }
    }
}

impl KeyArgs {
    /// Decodes the key.
    pub fn bytes(&self) -> Result<Bytes, CliError> {
        key_from(&self.key, self.hex_key)
    }

    /// Describes the key and its keyspace, for messages.
    #[must_use]
    pub fn describe(&self) -> String {
        format!("'{}' in '{}'", self.key, self.keyspace)
    }
}

/// Decodes a key from the command line.
pub fn key_from(text: &str, is_hex: bool) -> Result<Bytes, CliError> {
    let encoding = if is_hex { Encoding::Hex } else { Encoding::Text };
    encoding.decode(text).map(Bytes::from).map_err(|why| CliError::usage(format!("invalid key '{text}'"), why))
}

/// Decodes a value from the command line, or reads it from standard input if the argument is `-`.
pub fn value_from(text: &str, encoding: Encoding) -> Result<Bytes, CliError> {
    if text != "-" {
        let value = encoding.decode(text);
        return value.map(Bytes::from).map_err(|why| CliError::usage("invalid value", why));
    }

    // The limit leaves room for the encoding of the largest value.
    let mut read = Vec::new();
    let limit = 4 * fulcrum_cluster::limits::MAX_VALUE_BYTES as u64;
    io::stdin().lock().take(limit).read_to_end(&mut read).or_fail("cannot read standard input")?;
    if encoding == Encoding::Text {
        return Ok(read.into());
    }

    let text = String::from_utf8_lossy(&read);
    let value = encoding.decode(text.trim());
    value.map(Bytes::from).map_err(|why| CliError::usage("invalid value on standard input", why))
}

/// The session file. It stores the session token as one line of text.
#[derive(Debug)]
pub struct SessionFile {
    /// The path and its session. `None` without `--session`; the methods then do nothing.
    configured: Option<(PathBuf, Session)>,
}

impl SessionFile {
    fn open(path: Option<&Path>) -> Result<Self, CliError> {
        let Some(path) = path else {
            return Ok(SessionFile { configured: None });
        };

        let session = match std::fs::read_to_string(path) {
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

    #[test]
    fn keys_and_values_are_decoded() {
        let key = KeyArgs { keyspace: "k".into(), key: "6g".into(), hex_key: true };
        assert_eq!(key.bytes().unwrap_err().exit, Exit::Usage);
        assert_eq!(value_from("Zm9v", Encoding::Base64).unwrap(), "foo");
        assert_eq!(value_from("zz", Encoding::Hex).unwrap_err().exit, Exit::Usage);
    }
}
