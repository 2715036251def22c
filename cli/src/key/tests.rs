//! Tests that every printed key can be pasted into a command.

use super::*;
use crate::args::GetArgs;
use crate::render::{Paint, Table};
use clap::{Args, FromArgMatches};
use fastrand::Rng;
use fulcrum_client::{Float, IntoBytes, Partition, Timestamp, Uuid};
use fulcrum_cluster::limits::MAX_KEY_BYTES;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

/// Text that means something to a shell, a parser or a table. Semicolons separate the pieces.
const PIECES: &str = "a;7;-;--;-h;-1; ;  ; = ;';\";b\";\\;\\n;\\x41;\\u0041;(;);(7);(\"a\");({;{;};\
                      {1..3};|;,;$x;`;*;~;#;…;日;🗝;น้ำ";
const INVISIBLE: &str =
    "\0\t\n\r\x1b\x7f\u{85}\u{a0}\u{ad}\u{301}\u{200b}\u{200d}\u{202e}\u{3164}\u{fe0f}\u{feff}\u{e0041}";

fn odd_text(rng: &mut Rng) -> String {
    let pieces: Vec<&str> = PIECES.split(';').chain(INVISIBLE.split_inclusive(|_| true)).collect();
    (0..rng.usize(1..5)).map(|_| pieces[rng.usize(..pieces.len())]).collect()
}

fn odd_key(rng: &mut Rng) -> Bytes {
    let float = Float::new(f64::from_bits(rng.u64(..))).or(Float::new(f64::INFINITY)).unwrap();
    let id = Uuid(rng.u128(..).to_be_bytes());
    let time = Timestamp::new(UNIX_EPOCH + Duration::from_micros(rng.u64(..1 << 57))).unwrap();
    let tuple =
        (odd_text(rng), Partition(odd_text(rng)), rng.i64(..), [rng.u8(..)], float, rng.bool(), id, time).into_bytes();
    match rng.u8(..10) {
        0 => tuple,
        1 => (odd_text(rng),).into_bytes(),
        // The next three are almost tuples: incomplete, with digits in upper case, or with a wrong byte.
        2 => tuple.slice(..rng.usize(1..tuple.len())),
        3 => tuple.to_ascii_uppercase().into(),
        4 => {
            let mut bytes = tuple.to_vec();
            bytes[rng.usize(..tuple.len())] = rng.choice(*b"\0\x01\x02\x03\x04{|}+\xff").unwrap();
            bytes.into()
        }
        5 => show_key(&odd_key(rng)).into(),
        6 => (0..rng.usize(1..9)).map(|_| rng.u8(..)).collect(),
        _ => odd_text(rng).into(),
    }
}

/// Returns the same 2,002 unusual keys on every call.
pub(crate) fn odd_keys() -> Vec<Bytes> {
    let mut rng = Rng::with_seed(61);
    let longest = [vec![0xff; MAX_KEY_BYTES].into(), ("\x02".repeat(MAX_KEY_BYTES - 2),).into_bytes()];
    (0..2_000).map(|_| odd_key(&mut rng)).chain(longest).collect()
}

/// Passes each word through a real shell and the arguments of `fulcrum get`, which must arrive at its key.
fn assert_pasted(words: &[String], keys: &[Bytes]) {
    let script = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&script, format!("printf '%s\\n' {}", words.join(" "))).unwrap();
    let arguments = String::from_utf8(Command::new("bash").arg(script.path()).output().unwrap().stdout).unwrap();
    assert_eq!(arguments.lines().count(), keys.len());

    let mut get = GetArgs::augment_args(clap::Command::new("get"));
    for (argument, key) in arguments.lines().zip(keys) {
        assert!(!argument.contains(|letter| INVISIBLE.contains(letter)), "{argument:?}");
        let matches = get.try_get_matches_from_mut(["get", "shop", argument]).unwrap();
        assert_eq!(GetArgs::from_arg_matches(&matches).unwrap().key.bytes().as_ref(), Ok(key), "{argument}");
    }
}

#[test]
#[ignore = "slow"]
fn every_key_of_a_table_can_be_pasted() {
    let keys = odd_keys();
    let mut table = Table::new(&[]).whole("key").left(&["value"]);
    keys.iter().for_each(|key| table.row([show_key(key), "a longer value".to_owned()]));

    for paint in [Paint::plain(), Paint::plain().fitting(30)] {
        let screen = paint.harmless(&table.render(paint));
        let cells = screen.lines().skip(2).map(|line| line.split_once("  ").unwrap().0.trim());
        assert_pasted(&cells.map(|cell| format!("'{cell}'")).collect::<Vec<_>>(), &keys);
    }
}

#[test]
fn every_key_of_a_suggested_command_can_be_pasted() {
    let keys = odd_keys();
    assert_pasted(&keys.iter().map(|key| shell_word(key)).collect::<Vec<_>>(), &keys);
}

#[test]
fn only_ambiguous_keys_get_quotes() {
    for text in ["user/{7}", "(555) 123", r"C:\new", r#""a""#, "naïve 日本 🗝", "น้ำ हिन्दी"] {
        assert_eq!(show_key(text.as_bytes()), text);
    }
    for (key, text) in [
        (("order", Partition("alice"), 7).into_bytes(), r#"("order", {"alice"}, 7)"#),
        (("a\u{200b}",).into_bytes(), r#"("a\u200b")"#),
        ("(7)".into(), r#"b"(7)""#),
        ("a = b".into(), r#"b"a = b""#),
        (Bytes::from_static(b"-a\n\xff"), r#"b"-a\n\xff""#),
    ] {
        assert_eq!(show_key(&key), text);
    }
}

#[test]
fn half_a_form_is_an_error() {
    for text in [r#"("order", alice)"#, r#"b""#, r#"b"a"#, r#"b"\q""#, r#"b"a\""#] {
        assert!(parse_key(text, Encoding::Text).is_err(), "{text}");
    }
}
