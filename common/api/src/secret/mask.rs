//! Hides secrets in messages. Users pass them by mistake in place of a name or a path, and errors quote their input.
//!
//! A secret is recognised by its form, so the code that builds a message needs no care. No hidden part has a double
//! quote or half of an escape sequence, so masked JSON stays valid.

use super::{INTERNAL, PREFIX, ROOT, id_of};
use std::ops::Range;

/// What replaces a secret.
const MASK: &str = "***";
/// A message can shorten a token. Its secret is hidden from this many digits on, which spares the names of metrics.
const DIGITS_MIN: usize = 8;

/// Hides the secret of each token, the password of each URL, and each private key in PEM.
#[must_use]
pub fn mask(text: &str) -> String {
    let text = hide_all(&hide_all(text, private_key), token_secret);
    let words = text.split_inclusive(|letter: char| letter.is_whitespace() || letter == '"');
    words.map(|word| hide_all(word, password)).collect()
}

/// `find` returns the place of the first secret in a text. It must not be empty.
fn hide_all(mut text: &str, find: fn(&str) -> Option<Range<usize>>) -> String {
    let mut masked = String::with_capacity(text.len());
    while let Some(secret) = find(text) {
        masked += &text[..secret.start];
        masked += MASK;
        text = &text[secret.end..];
    }
    masked + text
}

/// Returns the longest start of a text whose letters all pass a test.
fn run_of(text: &str, is_part: impl Fn(char) -> bool) -> &str {
    &text[..text.len() - text.trim_start_matches(is_part).len()]
}

/// Finds the secret in `fulcrum_<id>_<secret>`, also after a typo or a change of case.
fn token_secret(text: &str) -> Option<Range<usize>> {
    let text = text.to_ascii_lowercase();
    text.match_indices(PREFIX).find_map(|(start, _)| {
        let (id, rest) = text[start + PREFIX.len()..].split_once('_')?;
        let secret = run_of(rest, |letter| letter.is_ascii_alphanumeric());
        let is_id = id == ROOT || id == INTERNAL || id_of(id).is_some();
        let start = text.len() - rest.len();
        (is_id && secret.bytes().filter(u8::is_ascii_hexdigit).count() >= DIGITS_MIN)
            .then_some(start..start + secret.len())
    })
}

/// Finds the Base64 of a private key. Its line breaks can be escaped already.
fn private_key(text: &str) -> Option<Range<usize>> {
    const LABEL_END: &str = "PRIVATE KEY-----";
    text.match_indices(LABEL_END).find_map(|(start, _)| {
        let is_header = text[..start].rsplit("-----").next()?.starts_with("BEGIN ");
        let start = start + LABEL_END.len();
        let body = run_of(&text[start..], |letter| letter.is_ascii_alphanumeric() || "+/=\\ \r\n".contains(letter));
        let body = body.trim_end_matches('\\');
        (is_header && !body.is_empty()).then_some(start..start + body.len())
    })
}

/// Finds the password in `scheme://user:password@host` or `user:password@host:port`. Users rarely encode it, so it can
/// contain `/` and `@`.
fn password(word: &str) -> Option<Range<usize>> {
    let (before, host) = word.rsplit_once('@')?;
    let after_user = |start: usize| {
        let (user, password) = before[start..].split_once(':')?;
        // In `http://host:9000/alice@example.com`, the colon precedes a port.
        let is_port = password.trim_start_matches(|letter: char| letter.is_ascii_digit()).starts_with(['/', ',']);
        let is_port = is_port && password.starts_with(|letter: char| letter.is_ascii_digit());
        let is_password = !user.contains(['/', '[']) && !is_port && !password.is_empty();
        is_password.then_some(before.len() - password.len()..before.len())
    };
    if before.contains("://") {
        return before.match_indices("://").find_map(|(start, mark)| after_user(start + mark.len()));
    }

    // Only the port tells this form from a key such as `user:alice@example.com`.
    let port = run_of(host.split_once(':')?.1, |letter| letter.is_ascii_digit());
    if matches!(port.len(), 4 | 5) { after_user(0) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_hidden_by_their_form() {
        let digits = "0123456789abcdef".repeat(4);
        for (text, masked) in [
            ("no token 'fulcrum_00000000000000ff_SECRET'; see", "no token 'fulcrum_00000000000000ff_***'; see"),
            ("./fulcrum_root_SECRET/a,fulcrum_internal_SECRET", "./fulcrum_root_***/a,fulcrum_internal_***"),
            ("FULCRUM_ROOT_0123456789AB... fulcrum_root_0xSECRET", "FULCRUM_ROOT_***... fulcrum_root_***"),
            ("'https://root:pä/ss@word@etcd:2379' and a@b", "'https://root:***@etcd:2379' and a@b"),
            ("http://a:1,http://:123@b:2 s3://key:/a+b@bucket", "http://a:1,http://:***@b:2 s3://key:***@bucket"),
            ("'root:password@etcd:2379'", "'root:***@etcd:2379'"),
            (r#"{"a":"http://u:p\\@h","b":"c@d"}"#, r#"{"a":"http://u:***@h","b":"c@d"}"#),
            (
                "-----BEGIN EC PRIVATE KEY-----\nab+/\\ncd==\n-----END EC PRIVATE KEY----- is missing",
                "-----BEGIN EC PRIVATE KEY-----***-----END EC PRIVATE KEY----- is missing",
            ),
            (r#""\"-----BEGIN PRIVATE KEY-----\\nab\"""#, r#""\"-----BEGIN PRIVATE KEY-----***\"""#),
        ] {
            assert_eq!(mask(&text.replace("SECRET", &digits)), masked);
            assert_eq!(mask(masked), masked);
        }
    }

    #[test]
    fn similar_texts_stay() {
        for text in [
            "fulcrum_internal_requests_total fulcrum_backup_20270109120000 fulcrum_<id>_<secret> fulcrum_",
            "user:alice@example.com cart:alice@example.com:7 https://alice@example.com:8443",
            "s3://bucket/10:00/alice@example.com http://host:9000/alice@example.com http://[::1]:9000/a@b",
            "-----BEGIN CERTIFICATE-----\nab\n-----END CERTIFICATE-----",
        ] {
            assert_eq!(mask(text), text);
        }
    }
}
