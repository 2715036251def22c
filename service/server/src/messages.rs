//! Makes the messages of the services and of the command harmless: it [masks secrets](mask), and escapes what could
//! control a terminal or forge a line. Errors, logs and the audit log pass through here when they are written.

use fulcrum_api::secret::mask;
use fulcrum_terminal::{Paint, escape_json, visible};
use std::ffi::OsString;
use std::io::{self, Write};

/// Returns a message as one harmless line.
#[must_use]
pub fn harmless_line(text: &str) -> String {
    visible(mask(text).as_bytes())
}

/// Makes serialized JSON harmless. It stays valid.
#[must_use]
pub fn harmless_json(json: &str) -> String {
    escape_json(mask(json))
}

/// Writes a harmless message to standard error. It keeps its line breaks and its colours.
pub fn write_message(text: &str) {
    // If standard error is closed, there is no way to report that.
    let _ = writeln!(io::stderr(), "{}", Paint::for_stderr().harmless(&mask(text)));
}

/// Parses the arguments of this process. For wrong ones, `--help` and `--version`, it prints the answer and exits.
pub fn parse_arguments<T>(parse: impl Fn(&[OsString]) -> Result<T, clap::Error>) -> T {
    let words = Vec::from_iter(std::env::args_os());
    let error = match parse(&words) {
        Ok(arguments) => return arguments,
        Err(error) => error,
    };

    // In a finished error, nothing tells the line feeds of a quoted argument from those of the layout.
    let escaped = Vec::from_iter(words.iter().map(|word| visible(word.as_encoded_bytes()).into()));
    let error = parse(&escaped).err().unwrap_or(error);

    // The help shows the values of variables.
    let paint = if error.use_stderr() { Paint::for_stderr() } else { Paint::for_stdout() };
    let text = if paint.has_colours() { error.render().ansi().to_string() } else { error.render().to_string() };
    let text = paint.harmless(&mask(&text));
    let _ = if error.use_stderr() { write!(io::stderr(), "{text}") } else { write!(io::stdout(), "{text}") };
    std::process::exit(error.exit_code())
}

/// Describes an error in the TOML `text` by its place. The error's own text quotes the line, which can hold a password.
#[must_use]
pub fn toml_error(text: &str, error: &toml::de::Error) -> String {
    let Some(before) = error.span().and_then(|span| text.get(..span.start)) else { return error.message().to_owned() };
    let column = before.chars().rev().take_while(|letter| *letter != '\n').count() + 1;
    format!("line {}, column {column}: {}", before.matches('\n').count() + 1, error.message())
}
