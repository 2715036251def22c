//! The tokens that return from clients, as text and as protocol buffers. Every decoder gets every input.

// A dependency on the router would add a whole server to the instrumented build.
#[path = "../../../router/src/kv/scan/resume_token.rs"]
mod resume_token;

use crate::golden_bytes;
use bytes::Bytes;
use fulcrum_api::secret;
use fulcrum_api::watch_token::WatchToken;
use fulcrum_api::wire::v1;
use fulcrum_client::Session;
use fulcrum_replication::leaderless::context_entries;
use fulcrum_types::{Direction, KeyRange, KeyspaceId, ReadMoment, SessionToken};
use prost::Message;

const RECORDS: &str = include_str!("../../../shard-node/replication/tests/leaderless-records.txt");
/// A position within an entry and within the current values, a slot, and an included transaction.
const WATCH: &str = "CAMSDwgBEgsKBAgCEAcQARoBaxgFIgQIARAG";
/// A position in group 1, and a clock of two actors in group 2.
const SESSION: &str = "CAMSCAgBEgQIAhAHGh4IAhIaCgsJBQAAAAAAAAAQCQoLCQYAAAAAAAAAEAE";

pub(crate) fn read(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    let watch = v1::WatchToken::decode(input).map(WatchToken::from);
    let session = v1::SessionToken::decode(input).map(SessionToken::from);

    let results = [
        secret::parse(&text).is_some_and(|(id, _)| secret::id_of(id).is_some()),
        text.parse().is_ok_and(|token| check_watch(&token)),
        Session::import(&text).is_ok_and(|session| check_session(&session)),
        watch.is_ok_and(|token| !token.groups.is_empty() && check_watch(&token)),
        session.is_ok_and(|token| check_session(&Session::from_token(token))),
        check_scan(input, Direction::Forward),
        check_scan(input, Direction::Reverse),
        // This decodes a causal context without comparing its checksum.
        context_entries(input).is_some(),
    ];
    results.contains(&true)
}

pub(crate) fn samples() -> Vec<Vec<u8>> {
    let watch: WatchToken = WATCH.parse().expect("the sample is a watch token");
    let session = Session::import(SESSION).expect("the sample is a session");
    let mut samples = vec![
        format!("{}{}_{}", secret::PREFIX, "1a".repeat(8), "2b".repeat(32)).into_bytes(),
        WATCH.into(),
        SESSION.into(),
        v1::WatchToken::from(watch).encode_to_vec(),
        v1::SessionToken::from(&session.token()).encode_to_vec(),
        resume_token::after(KeyspaceId(7), b"key").into(),
        resume_token::at(KeyspaceId(7), b"key").into(),
        resume_token::with_moment(&resume_token::at(KeyspaceId(7), b"key"), &ReadMoment::Begin([].into()).encode())
            .into(),
    ];
    samples.extend(golden_bytes(RECORDS, "context: "));
    samples
}

/// A token must survive its text form.
fn check_watch(token: &WatchToken) -> bool {
    assert_eq!(token.to_string().parse().as_ref(), Ok(token));
    true
}

/// A resume token must keep a scan within its range, and its boundary must survive another token.
fn check_scan(input: &[u8], direction: Direction) -> bool {
    let Some((keyspace, boundary)) = resume_token::decode(&Bytes::copy_from_slice(input), direction) else {
        return false;
    };

    let moment = resume_token::moment(&Bytes::copy_from_slice(input));
    if let Some(Ok(moment)) = moment.map(|moment| ReadMoment::decode(&moment)) {
        assert_eq!(ReadMoment::decode(&moment.encode()), Ok(moment));
    }

    let range = KeyRange::prefix(b"k");
    let rest = range.rest(direction, boundary.clone());
    assert!(rest.is_empty() || (range.start <= rest.start && !rest.end.is_empty() && rest.end <= range.end));

    let token = resume_token::at(keyspace, &boundary);
    assert_eq!(resume_token::decode(&token, direction), Some((keyspace, boundary)));
    true
}

fn check_session(session: &Session) -> bool {
    Session::import(&session.export()).expect("an exported session must be valid");
    true
}
