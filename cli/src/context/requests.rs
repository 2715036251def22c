//! Turns arguments into the keys, values and options of requests.

use crate::args::{CausalArgs, KeyArgs, RangeArgs, ReadArgs};
use crate::exit::{CliError, OrFail};
use crate::key::parse_key;
use crate::value::Encoding;
use bytes::Bytes;
use fulcrum_client::{Get, Range, Scan, Write};
use std::io::{self, Read};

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

impl RangeArgs {
    /// Decodes the selected range.
    pub fn range(&self) -> Result<Range, CliError> {
        let mut range = prefix_range(self.prefix.as_deref())?;
        if let Some(start) = &self.start {
            range = range.starting_at(key_from(start, false)?);
        }
        if let Some(end) = &self.end {
            range = range.ending_before(key_from(end, false)?);
        }
        Ok(range)
    }
}

/// Returns the keys with a prefix from the command line, or all keys.
pub fn prefix_range(prefix: Option<&str>) -> Result<Range, CliError> {
    match prefix {
        Some(prefix) => key_from(prefix, false).map(Range::prefix),
        None => Ok(Range::all()),
    }
}

/// Decodes a key from the command line.
pub fn key_from(text: &str, is_hex: bool) -> Result<Bytes, CliError> {
    let encoding = if is_hex { Encoding::Hex } else { Encoding::Text };
    parse_key(text, encoding).map_err(|why| CliError::usage(format!("invalid key '{text}'"), why))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Exit;

    #[test]
    fn keys_and_values_are_decoded() {
        let key = KeyArgs { keyspace: "k".into(), key: "6g".into(), hex_key: true };
        assert_eq!(key.bytes().unwrap_err().exit, Exit::Usage);
        assert_eq!(value_from("Zm9v", Encoding::Base64).unwrap(), "foo");
        assert_eq!(value_from("zz", Encoding::Hex).unwrap_err().exit, Exit::Usage);
    }
}
