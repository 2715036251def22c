//! Checks that the bounds of a range fit its prefix.
//!
//! A bound is a whole key. One that is meant as the rest after the prefix would select all keys of the prefix, or none.

use crate::text::show_key;
use crate::{IntoBytes, Part, TupleKey};
use bytes::Bytes;
use fulcrum_types::RequestError;
use fulcrum_types::range::after_prefix;

/// An error shows this many bytes of a key, so that it fits into the headers of a response.
const SHOWN_BYTES: usize = 80;

/// Checks the prefix and the bounds of a range. Each of them can be empty. The end can lie just after the prefix.
///
/// # Errors
/// A bound lies outside the prefix, or the start is greater than the end.
pub fn validate_bounds(prefix: &[u8], start: &[u8], end: &[u8]) -> Result<(), RequestError> {
    if !start.is_empty() {
        validate_within_prefix("start", start, prefix)?;
    }
    if end.is_empty() {
        return Ok(());
    }

    if end != after_prefix(prefix) && with_next_number(prefix).is_none_or(|next| next != end) {
        validate_within_prefix("end", end, prefix)?;
    }
    if start > end {
        let reason = format!(
            "the start {} is greater than the end {}; nothing was read or deleted; the start is the lower bound, also \
             in reverse",
            shown(start),
            shown(end)
        );
        return Err(RequestError::Invalid { reason });
    }
    Ok(())
}

/// Checks that a bound begins with the prefix. `name` is the role of the bound.
///
/// # Errors
/// The bound lies outside the prefix. The error shows the form that the caller has probably meant.
pub fn validate_within_prefix(name: &str, bound: &[u8], prefix: &[u8]) -> Result<(), RequestError> {
    if bound.starts_with(prefix) {
        return Ok(());
    }

    let advice = if TupleKey::decode(prefix).is_some() == TupleKey::decode(bound).is_some() {
        format!("pass a whole key that begins with the prefix, such as {}", shown(&[prefix, bound].concat()))
    } else {
        "pass a whole key that begins with the prefix; a tuple needs a tuple as its prefix".to_owned()
    };
    let outside = format!("the {name} {} lies outside the prefix {}", shown(bound), shown(prefix));
    Err(RequestError::Invalid { reason: format!("{outside}; nothing was read or deleted; {advice}") })
}

/// Returns `("day", 10)` for `("day", 9)`. No tuple lies between the keys of that prefix and the result.
fn with_next_number(prefix: &[u8]) -> Option<Bytes> {
    let mut parts = TupleKey::decode(prefix)?.to_vec();
    let Part::Integer(number) = parts.last_mut()? else { return None };
    *number = number.checked_add(1)?;
    Some(TupleKey::checked(parts)?.into_bytes())
}

fn shown(key: &[u8]) -> String {
    match key.split_at_checked(SHOWN_BYTES) {
        Some((first, [_, ..])) => format!("`{}...`", show_key(first)),
        _ => format!("`{}`", show_key(key)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::parse_key;

    fn check(texts: [&str; 3]) -> Result<(), String> {
        let [prefix, start, end] = texts.map(|text| parse_key(text).unwrap());
        validate_bounds(&prefix, &start, &end).map_err(|error| error.to_string())
    }

    #[test]
    fn bounds_within_the_prefix_and_an_end_just_after_it_are_valid() {
        for range in [
            ["", "a", "b"],
            ["post/", "", ""],
            ["post/", "post/", "post/"],
            ["post/", "post/1", "post0"],
            [r#"b"a\xff""#, "", "b"],
            [r#"("post")"#, r#"("post", 1)"#, r#"("post", 5)"#],
            [r#"("day", 4)"#, "", r#"("day", 5)"#],
            [r#"("day", 9)"#, "", r#"("day", 10)"#],
            [r#"("day", -1)"#, "", r#"("day", 0)"#],
        ] {
            assert_eq!(check(range), Ok(()), "{range:?}");
        }
    }

    #[test]
    fn the_error_for_a_wrong_bound_shows_the_right_form() {
        for (range, expected) in [
            ([r#"("post")"#, "", "(5)"], r#"such as `("post", 5)`"#),
            (["post/", "5", ""], "such as `post/5`"),
            (["post/", "post0", ""], "the start `post0` lies outside the prefix `post/`"),
            (["post/", "", "post1"], "the end `post1` lies outside the prefix `post/`"),
            ([r#"("day", 4)"#, "", r#"("day", 6)"#], "lies outside"),
            (["post", "", r#"("post", 5)"#], "a tuple needs a tuple as its prefix"),
            (["post/", "post/7", "post/2"], "the start is the lower bound"),
        ] {
            let error = check(range).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        assert!(check([&"\0".repeat(4000), "", &"\x01".repeat(4000)]).unwrap_err().len() < 1500);
    }
}
