//! Parser for the scripts of `fulcrum txn run`, with one command per line. `fulcrum txn run --help` describes the
//! syntax.
//!
//! Errors name the line, the column and the reason. The parser must not panic on any input. The language has no
//! variables, arithmetic or branches. Programs that need them can use the client library, which runs closures as
//! transactions.
//!
//! Each line has a verb, a keyspace, a key, and the arguments of the verb:
//!
//! ```text
//! if users alice exists
//! increment stock apples -5 at-least 0   # a comment
//! put orders 1001 "5 apples"
//! ```

mod words;

use crate::args::positive;
use crate::value::Encoding;
use bytes::Bytes;
use fulcrum_cluster::limits::{MAX_KEY_BYTES, MAX_RANGE_ROWS, MAX_VALUE_BYTES};
use fulcrum_types::{Condition, Increment, KeyRange, Version};
use words::{Word, words};

/// A line of a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScriptCommand {
    /// The keyspace.
    pub keyspace: String,
    /// The key, the prefix of a range, or the name of a lock. Only a prefix can be empty.
    pub key: Bytes,
    /// What to do with the key.
    pub verb: Verb,
}

/// The operation of a line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Read and print the value.
    Get,
    /// Read and print the keys with the prefix, and their values.
    Scan(ScanOptions),
    /// Write this value, which never expires.
    Put(Bytes),
    /// Write this value, and keep the expiry of the key.
    PutKeepingExpiry(Bytes),
    /// Delete the key.
    Delete,
    /// Delete the keys with the prefix that lie within these bounds.
    DeleteRange(KeyRange),
    /// Add to the counter.
    Increment(Increment),
    /// Append this value to the feed with the prefix.
    Append(Bytes),
    /// Commit the transaction only if this condition holds.
    If(Condition),
    /// Commit the transaction only if the lock with this name has this fencing token.
    Fence(Version),
}

/// The options of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanOptions {
    /// First key. Empty means the beginning of the prefix.
    pub start: Bytes,
    /// End of the range, exclusive. Empty means the end of the prefix.
    pub end: Bytes,
    /// Maximum number of rows.
    pub limit: Option<u32>,
    /// Whether the keys descend.
    pub reverse: bool,
}

/// Encodings of keys and values in a script.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScriptEncodings {
    /// Encoding of keys.
    pub keys: Encoding,
    /// Encoding of values.
    pub values: Encoding,
}

/// An error in a script, with its position.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {reason}")]
pub struct ScriptError {
    /// Line number, starting at 1.
    pub line: usize,
    /// Column in characters, starting at 1.
    pub column: usize,
    /// What is wrong, and what would be correct.
    pub reason: String,
}

/// An error within a line.
#[derive(Debug)]
struct SyntaxError {
    column: usize,
    reason: String,
}

impl SyntaxError {
    fn at(column: usize, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        SyntaxError { column, reason }
    }
}

/// Parses a script.
///
/// # Errors
/// The first error in the script. A script without commands is also an error.
pub fn parse(source: &[u8], encodings: ScriptEncodings) -> Result<Vec<ScriptCommand>, ScriptError> {
    let mut commands = Vec::new();
    let mut line = 0;
    for bytes in source.split(|byte| *byte == b'\n') {
        line += 1;
        match parse_line(bytes, encodings) {
            Ok(command) => commands.extend(command),
            Err(SyntaxError { column, reason }) => return Err(ScriptError { line, column, reason }),
        }
    }

    if commands.is_empty() {
        return Err(ScriptError {
            line,
            column: 1,
            reason:
                "no command: a script needs at least one get, scan, put, delete, delete-range, increment, append, if or fence"
                    .to_owned(),
        });
    }
    Ok(commands)
}

/// Decodes a line. The error names the column of the first invalid byte.
fn decode_utf8(line: &[u8]) -> Result<&str, SyntaxError> {
    std::str::from_utf8(line).map_err(|error| {
        let valid = line.get(..error.valid_up_to()).unwrap_or_default();
        let column = String::from_utf8_lossy(valid).chars().count() + 1;
        SyntaxError::at(
            column,
            "not UTF-8: encode binary keys with --hex-key, and binary values with --hex or --base64",
        )
    })
}

/// Parses a line. Returns `None` if it is empty or a comment.
fn parse_line(line: &[u8], encodings: ScriptEncodings) -> Result<Option<ScriptCommand>, SyntaxError> {
    let mut words = words(decode_utf8(line)?)?;
    let Some(verb) = words.next() else { return Ok(None) };

    // Check the verb first, so that a misspelt one is not reported as a missing argument.
    const VERBS: &str = "use get, scan, put, delete, delete-range, increment, append, if or fence";
    if !matches!(
        verb.text.as_str(),
        "get" | "scan" | "put" | "delete" | "delete-range" | "increment" | "append" | "if" | "fence"
    ) {
        return Err(SyntaxError::at(verb.column, format!("unknown command '{}': {VERBS}", excerpt(&verb.text))));
    }

    // All verbs have a keyspace, and a key or a prefix.
    let keyspace = words.require("the keyspace")?.text;
    let is_range = matches!(verb.text.as_str(), "scan" | "delete-range");
    let word = words.require(if is_range { "the prefix, or '' for all keys" } else { "the key" })?;
    let key = if is_range && word.text.is_empty() { Bytes::new() } else { parse_key(&word, encodings)? };
    let verb = match verb.text.as_str() {
        "get" => Verb::Get,
        "scan" => Verb::Scan(parse_scan_options(&mut words, encodings)?),
        "put" => parse_put(&mut words, encodings)?,
        "delete" => Verb::Delete,
        "delete-range" => Verb::DeleteRange(parse_deleted_bounds(&word, &mut words, encodings)?),
        "increment" => parse_increment(&mut words)?,
        "append" => Verb::Append(parse_value(&words.require("the value")?, encodings)?),
        "fence" => Verb::Fence(parse_token(&words.require("the fencing token")?)?),
        _ => Verb::If(parse_condition(&mut words, encodings)?),
    };

    words.require_end()?;
    Ok(Some(ScriptCommand { keyspace, key, verb }))
}

/// Parses `VALUE [keep-expiry]`.
fn parse_put(words: &mut LineWords, encodings: ScriptEncodings) -> Result<Verb, SyntaxError> {
    let value = parse_value(&words.require("the value")?, encodings)?;
    match words.next() {
        None => Ok(Verb::Put(value)),
        Some(option) if option.text == "keep-expiry" => Ok(Verb::PutKeepingExpiry(value)),
        Some(other) => {
            let advice = "only `keep-expiry` may follow; quote a value that contains spaces";
            Err(SyntaxError::at(other.column, format!("unexpected '{}': {advice}", excerpt(&other.text))))
        }
    }
}

/// Parses `[start KEY] [end KEY] [limit N] [reverse]`.
fn parse_scan_options(words: &mut LineWords, encodings: ScriptEncodings) -> Result<ScanOptions, SyntaxError> {
    let mut options = ScanOptions::default();

    // A repeated option fails its guard, and is reported like an unknown one.
    while let Some(option) = words.next() {
        match option.text.as_str() {
            "start" if options.start.is_empty() => {
                options.start = parse_key(&words.require("the first key")?, encodings)?
            }
            "end" if options.end.is_empty() => {
                options.end = parse_key(&words.require("the end of the range")?, encodings)?
            }
            "limit" if options.limit.is_none() => {
                options.limit = Some(parse_row_limit(&words.require("the number of rows")?)?)
            }
            "reverse" if !options.reverse => options.reverse = true,
            other => {
                let reason = format!(
                    "unexpected '{}': use `start KEY`, `end KEY`, `limit N` and `reverse`, each once",
                    excerpt(other)
                );
                return Err(SyntaxError::at(option.column, reason));
            }
        }
    }
    Ok(options)
}

/// Parses `[start KEY] [end KEY]`. A variable that is empty by mistake must not select further keys.
fn parse_deleted_bounds(
    prefix: &Word,
    words: &mut LineWords,
    encodings: ScriptEncodings,
) -> Result<KeyRange, SyntaxError> {
    let ScanOptions { start, end, limit, reverse } = parse_scan_options(words, encodings)?;
    if limit.is_some() || reverse {
        return Err(SyntaxError::at(
            prefix.column,
            "delete-range has no limit or direction: use `start KEY` and `end KEY`",
        ));
    }
    if prefix.text.is_empty() && (start.is_empty() || end.is_empty()) {
        return Err(SyntaxError::at(
            prefix.column,
            "the prefix is empty: add `start KEY` and `end KEY` to limit the range",
        ));
    }
    Ok(KeyRange { start, end })
}

fn parse_row_limit(word: &Word) -> Result<u32, SyntaxError> {
    match word.text.parse::<u32>() {
        Ok(limit) if (1..=MAX_RANGE_ROWS).contains(&(limit as usize)) => Ok(limit),
        _ => {
            let reason = format!("invalid limit '{}': use 1 to {MAX_RANGE_ROWS}", excerpt(&word.text));
            Err(SyntaxError::at(word.column, reason))
        }
    }
}

/// Parses `N [at-least N] [at-most N] [ttl TIME]`.
fn parse_increment(words: &mut LineWords) -> Result<Verb, SyntaxError> {
    let by = parse_integer(&words.require("the number to add")?)?;

    let mut ttl = None;
    let (mut at_least, mut at_most) = (None, None);
    while let Some(option) = words.next() {
        match option.text.as_str() {
            "at-least" if at_least.is_none() => at_least = Some(parse_integer(&words.require("the lower bound")?)?),
            "at-most" if at_most.is_none() => at_most = Some(parse_integer(&words.require("the upper bound")?)?),
            "ttl" if ttl.is_none() => {
                let time = words.require("the time to live")?;
                ttl = Some(positive(&time.text).map_err(|why| SyntaxError::at(time.column, format!("ttl: {why}")))?);
            }
            other => {
                let reason =
                    format!("unexpected '{}': use `at-least N`, `at-most N` and `ttl TIME`, each once", excerpt(other));
                return Err(SyntaxError::at(option.column, reason));
            }
        }
    }
    Ok(Verb::Increment(Increment { by, ttl, at_least, at_most }))
}

fn parse_integer(word: &Word) -> Result<i64, SyntaxError> {
    word.text.parse().map_err(|_| {
        SyntaxError::at(word.column, format!("invalid number '{}': use a signed 64-bit integer", excerpt(&word.text)))
    })
}

fn parse_token(word: &Word) -> Result<Version, SyntaxError> {
    word.text.parse().map(Version).map_err(|_| {
        let reason = format!("invalid fencing token '{}': use the number in FULCRUM_LOCK_TOKEN", excerpt(&word.text));
        SyntaxError::at(word.column, reason)
    })
}

/// The forms of a condition, for error messages.
const CONDITIONS: &str = "`exists`, `absent`, `= VALUE` or `version = N`";

/// Parses one of the [`CONDITIONS`].
fn parse_condition(words: &mut LineWords, encodings: ScriptEncodings) -> Result<Condition, SyntaxError> {
    let word = words.require(CONDITIONS)?;
    match word.text.as_str() {
        "exists" => Ok(Condition::Exists),
        "absent" => Ok(Condition::Absent),
        "=" => Ok(Condition::ValueIs(parse_value(&words.require("the value")?, encodings)?)),
        "version" => Ok(Condition::VersionIs(parse_expected_version(words)?)),
        other => {
            let reason =
                format!("unknown condition '{}': use {CONDITIONS}; put a space before and after `=`", excerpt(other));
            Err(SyntaxError::at(word.column, reason))
        }
    }
}

/// Parses `= N`.
fn parse_expected_version(words: &mut LineWords) -> Result<Version, SyntaxError> {
    let sign = words.require("= and the version")?;
    if sign.text != "=" {
        return Err(SyntaxError::at(sign.column, "expected =, as in version = 7"));
    }

    let number = words.require("the version")?;
    number.text.parse().map(Version).map_err(|_| {
        let reason = format!("invalid version '{}': a version is a number", excerpt(&number.text));
        SyntaxError::at(number.column, reason)
    })
}

fn parse_key(word: &Word, encodings: ScriptEncodings) -> Result<Bytes, SyntaxError> {
    let key = crate::key::parse_key(&word.text, encodings.keys)
        .map_err(|why| SyntaxError::at(word.column, format!("the key is {why}")))?;
    match key.len() {
        0 => Err(SyntaxError::at(word.column, "the key is empty")),
        length if length > MAX_KEY_BYTES => {
            let reason = format!("the key has {length} bytes; at most {MAX_KEY_BYTES} are allowed");
            Err(SyntaxError::at(word.column, reason))
        }
        _ => Ok(key),
    }
}

fn parse_value(word: &Word, encodings: ScriptEncodings) -> Result<Bytes, SyntaxError> {
    let value = encodings.values.decode(&word.text);
    let value = value.map_err(|why| SyntaxError::at(word.column, format!("the value is {why}")))?;
    if value.len() > MAX_VALUE_BYTES {
        let reason = format!("the value has {} bytes; at most {MAX_VALUE_BYTES} are allowed", value.len());
        return Err(SyntaxError::at(word.column, reason));
    }
    Ok(value.into())
}

/// Returns the start of a word, escaped for use in an error message.
fn excerpt(word: &str) -> String {
    const LONGEST: usize = 24;
    // The start of a URL no longer shows that it has a password.
    let word = fulcrum_api::secret::mask(word);
    let dots = if word.chars().nth(LONGEST).is_some() { "..." } else { "" };
    let begin: String = word.chars().take(LONGEST).collect();
    format!("{}{dots}", begin.escape_debug())
}

/// The words of a line that are not parsed yet.
struct LineWords {
    words: std::vec::IntoIter<Word>,
    /// Column after the last word, for errors about missing words.
    end: usize,
}

impl LineWords {
    fn next(&mut self) -> Option<Word> {
        self.words.next()
    }

    /// Takes the next word. `what` describes it in the error if the line has ended.
    fn require(&mut self, what: &str) -> Result<Word, SyntaxError> {
        let end = self.end;
        self.words.next().ok_or_else(|| SyntaxError::at(end, format!("unexpected end of line: expected {what}")))
    }

    /// Fails if a word is left.
    fn require_end(&mut self) -> Result<(), SyntaxError> {
        match self.words.next() {
            None => Ok(()),
            Some(word) => {
                let reason = format!("unexpected '{}': quote any text that contains spaces", excerpt(&word.text));
                Err(SyntaxError::at(word.column, reason))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fastrand::Rng;
    use std::time::Duration;

    fn read(source: &str) -> Result<Vec<ScriptCommand>, ScriptError> {
        parse(source.as_bytes(), ScriptEncodings::default())
    }

    fn one(keyspace: &str, key: &str, verb: Verb) -> ScriptCommand {
        ScriptCommand { keyspace: keyspace.to_owned(), key: key.to_owned().into(), verb }
    }

    #[test]
    fn every_command_is_parsed() {
        let script = "\
            # an order\n\
            get stock apples\r\n\
            \n\
            if stock apples = 1   # the last one\n\
            if orders 'order 7' absent\n\
            if stock pears exists\n\
            if stock pears version = 12\n\
            \tdelete stock apples\n\
            put orders 'order 7' \"2\\tapples \\\"red\\\"\\\\\"\n\
            increment stock pears -2 ttl 1s at-least -5 at-most 7\n\
            scan orders {a}/ reverse limit 2 end {a}/9 start {a}/1\n\
            put carts 7 keep-expiry keep-expiry\n\
            put orders a#1 ''";
        let scan = ScanOptions { start: "{a}/1".into(), end: "{a}/9".into(), limit: Some(2), reverse: true };
        assert_eq!(
            read(script).unwrap(),
            [
                one("stock", "apples", Verb::Get),
                one("stock", "apples", Verb::If(Condition::ValueIs("1".into()))),
                one("orders", "order 7", Verb::If(Condition::Absent)),
                one("stock", "pears", Verb::If(Condition::Exists)),
                one("stock", "pears", Verb::If(Condition::VersionIs(Version(12)))),
                one("stock", "apples", Verb::Delete),
                one("orders", "order 7", Verb::Put("2\tapples \"red\"\\".into())),
                one(
                    "stock",
                    "pears",
                    Verb::Increment(Increment {
                        by: -2,
                        ttl: Some(Duration::from_secs(1)),
                        at_least: Some(-5),
                        at_most: Some(7)
                    })
                ),
                one("orders", "{a}/", Verb::Scan(scan)),
                one("carts", "7", Verb::PutKeepingExpiry("keep-expiry".into())),
                one("orders", "a#1", Verb::Put("".into())),
            ]
        );
    }

    #[test]
    fn keys_and_values_may_be_encoded() {
        let encodings = ScriptEncodings { keys: Encoding::Hex, values: Encoding::Base64 };
        let read = parse(b"put k ff00 Zm9v", encodings).unwrap();
        assert_eq!((read[0].key.as_ref(), &read[0].verb), ([0xff, 0].as_slice(), &Verb::Put("foo".into())));
        let wrong = parse(b"get k ff00\nput k f Zm9v", encodings).unwrap_err();
        assert_eq!((wrong.line, wrong.column), (2, 7), "{wrong}");
    }

    #[test]
    fn errors_state_line_column_and_reason() {
        for (source, line, column, says) in [
            ("", 1, 1, "no command"),
            ("# nothing\n\n", 3, 1, "no command"),
            ("get k a\nfetch k a", 2, 1, "unknown command 'fetch'"),
            ("get", 1, 4, "expected the keyspace"),
            ("get k  # a", 1, 6, "expected the key"),
            ("get k a b", 1, 9, "unexpected 'b'"),
            ("put k a", 1, 8, "expected the value"),
            ("put k a two words", 1, 13, "unexpected 'words'"),
            ("increment k a one", 1, 15, "invalid number 'one'"),
            ("increment k a 1 ttl 1s ttl 2s", 1, 24, "each once"),
            ("scan k {a} limit 0", 1, 18, "use 1 to 10000"),
            ("delete-range k ''", 1, 16, "the prefix is empty"),
            ("delete-range k '' start a", 1, 16, "the prefix is empty"),
            ("delete-range k a limit 1", 1, 16, "no limit or direction"),
            ("scan k {a} reverse reverse", 1, 20, "each once"),
            ("if k a", 1, 7, "`exists`, `absent`"),
            ("if k a =", 1, 9, "expected the value"),
            ("if k a =1", 1, 8, "put a space before and after `=`"),
            ("if k a version 7", 1, 16, "expected ="),
            ("if k a version = seven", 1, 18, "invalid version 'seven'"),
            ("if k a version = -1", 1, 18, "invalid version"),
            ("get k ''", 1, 7, "the key is empty"),
            ("get k 'a", 1, 7, "is not closed"),
            ("get é \"a", 1, 7, "is not closed"),
            ("get k \"a\\q\"", 1, 9, "unknown escape"),
            ("get k \"a\\", 1, 7, "is not closed"),
            ("get k 'a'b", 1, 10, "a space"),
            ("get k a'b", 1, 8, "quote"),
        ] {
            let wrong = read(source).unwrap_err();
            assert_eq!((wrong.line, wrong.column), (line, column), "{source:?}: {wrong}");
            assert!(wrong.reason.contains(says), "{source:?}: {wrong}");
        }
        let wrong = parse(b"get k a\nget \xc3\xa9 \xff", ScriptEncodings::default()).unwrap_err();
        assert_eq!((wrong.line, wrong.column), (2, 7), "{wrong}");
        let long = format!("get k {}", "k".repeat(MAX_KEY_BYTES + 1));
        assert!(read(&long).unwrap_err().reason.contains("4096"));
    }

    #[test]
    fn random_bytes_and_random_words_do_not_panic() {
        const WORDS: [&str; 20] = [
            "get", "put", "delete", "if", "k", "a", "=", "version", "exists", "absent", "'", "\"", "\\", "#", " ",
            "\t", "\n", "é", "7", "''",
        ];
        let mut rng = Rng::with_seed(11);
        for round in 0..20_000 {
            let length = rng.u64(..40);
            let source: Vec<u8> = if round % 2 == 0 {
                (0..length).map(|_| rng.u8(..)).collect()
            } else {
                let word = |_| format!("{} ", WORDS[rng.usize(..20)]);
                (0..length).map(word).collect::<String>().into_bytes()
            };
            let lines = source.split(|byte| *byte == b'\n').count();
            if let Err(wrong) = parse(&source, ScriptEncodings::default()) {
                let line = source.split(|byte| *byte == b'\n').nth(wrong.line - 1).unwrap_or_default();
                let within = String::from_utf8_lossy(line).chars().count() + 1;
                assert!(wrong.line <= lines && (1..=within).contains(&wrong.column), "{source:?}: {wrong}");
            }
        }
    }

    /// Any text in double quotes reads back unchanged.
    #[test]
    fn quoted_words_read_back() {
        let mut rng = Rng::with_seed(12);
        for _ in 0..5_000 {
            let length = 1 + rng.usize(..12);
            let value: String = (0..length).map(|_| char::from(rng.u8(..))).collect();
            let mut quoted = String::from("put k a \"");
            for letter in value.chars() {
                match letter {
                    '\\' | '"' => quoted.extend(['\\', letter]),
                    '\n' => quoted.push_str("\\n"),
                    other => quoted.push(other),
                }
            }
            let read = read(&(quoted + "\"")).unwrap();
            assert_eq!(read[0].verb, Verb::Put(value.into()));
        }
    }
}
