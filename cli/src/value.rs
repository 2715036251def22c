//! Encodings for bytes on the command line and in output: text, hexadecimal, or base64 (RFC 4648).

use anyhow::{anyhow, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use fulcrum_terminal::visible;
use std::fmt::Write;

/// Encoding of bytes as text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encoding {
    /// The bytes themselves, as UTF-8 text.
    #[default]
    Text,
    /// Two hexadecimal digits per byte.
    Hex,
    /// Base64 with padding.
    Base64,
}

impl Encoding {
    /// Decodes bytes from text.
    pub fn decode(self, text: &str) -> anyhow::Result<Vec<u8>> {
        match self {
            Encoding::Text => Ok(text.as_bytes().to_vec()),
            Encoding::Hex => from_hex(text),
            Encoding::Base64 => BASE64_STANDARD.decode(text).map_err(|error| anyhow!("not base64: {error}")),
        }
    }

    /// Encodes bytes as text.
    #[must_use]
    pub fn encode(self, bytes: &[u8]) -> String {
        match self {
            Encoding::Text => String::from_utf8_lossy(bytes).into_owned(),
            Encoding::Hex => to_hex(bytes),
            Encoding::Base64 => BASE64_STANDARD.encode(bytes),
        }
    }

    /// Like [`Self::encode`], but text has escape sequences for all that could disturb a terminal.
    #[must_use]
    pub fn visible(self, bytes: &[u8]) -> String {
        if self == Encoding::Text { visible(bytes) } else { self.encode(bytes) }
    }
}

fn to_hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len() * 2);
    for byte in bytes {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

fn from_hex(text: &str) -> anyhow::Result<Vec<u8>> {
    let digits: Option<Vec<u32>> = text.chars().map(|c| c.to_digit(16)).collect();
    let Some(digits) = digits else {
        bail!("not hexadecimal: only 0-9 and a-f are allowed");
    };
    if !digits.len().is_multiple_of(2) {
        bail!("not hexadecimal: {} digits, but each byte needs two", digits.len());
    }

    let bytes = digits.as_chunks().0.iter().map(|[high, low]| (high * 16 + low) as u8);
    Ok(bytes.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use fastrand::Rng;

    #[test]
    fn encodings_match_the_examples_of_rfc_4648() {
        for (plain, coded) in
            [("", ""), ("f", "Zg=="), ("fo", "Zm8="), ("foo", "Zm9v"), ("foob", "Zm9vYg=="), ("foobar", "Zm9vYmFy")]
        {
            assert_eq!(Encoding::Base64.encode(plain.as_bytes()), coded);
            assert_eq!(Encoding::Base64.decode(coded).unwrap(), plain.as_bytes());
        }
        assert_eq!(Encoding::Hex.encode(b"foobar"), "666f6f626172");
        assert_eq!(Encoding::Hex.decode("666F6f626172").unwrap(), b"foobar");
    }

    #[test]
    fn invalid_encodings_are_rejected() {
        for bad in ["Zg=", "Z", "Zg===", "====", "Z!==", "Zm9v Zg=", "é==="] {
            assert!(Encoding::Base64.decode(bad).is_err(), "{bad}");
        }
        for bad in ["f", "0x00", "zz", "ff "] {
            assert!(Encoding::Hex.decode(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn random_bytes_round_trip_and_random_text_does_not_panic() {
        let mut rng = Rng::with_seed(1);
        for length in 0..200 {
            let bytes: Vec<u8> = (0..length).map(|_| rng.u8(..)).collect();
            for encoding in [Encoding::Hex, Encoding::Base64] {
                assert_eq!(encoding.decode(&encoding.encode(&bytes)).unwrap(), bytes);
                let _ = encoding.decode(&String::from_utf8_lossy(&bytes));
            }
        }
    }
}
