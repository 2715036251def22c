//! Tests of tokens in the metadata store, and of the events that a watch reports.

use super::*;
use crate::{NotAToken, TokenRecord, TokenTable};
use fulcrum_api::secret::{Secret, TokenId};
use fulcrum_cluster::rights::Grant;

fn record(name: &str, grants: &[&str], expires_ms: Option<u64>) -> TokenRecord {
    TokenRecord {
        name: name.to_owned(),
        hash: Secret::random().unwrap().hash(),
        grants: grants.iter().map(|grant| grant.parse::<Grant>().unwrap()).collect(),
        created_ms: 5,
        expires_ms,
    }
}

async fn open() -> (Arc<dyn Metadata>, ClusterStore) {
    let metadata: Arc<dyn Metadata> =
        Arc::new(EmbeddedMetadata::in_memory(cluster_id(), Arc::new(ManualClock::default())));
    let store = ClusterStore::open(metadata.clone(), cluster_id()).await.unwrap();
    (metadata, store)
}

async fn next_tokens(events: &mut (impl futures::Stream<Item = ClusterEvent> + Unpin)) -> Arc<TokenTable> {
    loop {
        if let ClusterEvent::Tokens { table, .. } = events.next().await.unwrap() {
            return table;
        }
    }
}

#[tokio::test]
async fn a_token_can_be_created_changed_and_revoked() {
    let (_, store) = open().await;
    assert_eq!(*store.tokens().load().await.unwrap(), TokenTable::default());
    let app = record("app", &["orders:read", "*:write"], Some(9));
    let made = store.tokens().create(TokenId(7), app.clone(), 6).await.unwrap();
    assert_eq!(made.tokens[&TokenId(7)], app);
    assert_eq!(store.tokens().load().await.unwrap(), made, "the store must contain the returned table");

    let grants = ["orders:admin".parse().unwrap()];
    let (id, changed) = store.tokens().set_rights("app", &grants).await.unwrap();
    assert_eq!((id, &changed.tokens[&id].grants[..]), (TokenId(7), &grants[..]));
    assert!(changed.revision > made.revision);

    let by_id = TokenId(7).to_string();
    let (id, left) = store.tokens().revoke(&by_id).await.unwrap();
    assert_eq!((id, left.tokens.len()), (TokenId(7), 0));
    let gone = store.tokens().revoke("app").await.unwrap_err();
    assert_eq!(gone, StoreError::Token(NotAToken::Unknown("app".into())));
}

#[tokio::test]
async fn invalid_tokens_are_rejected_and_change_nothing() {
    let (_, store) = open().await;
    store.tokens().create(TokenId(1), record("a", &["k:read"], None), 0).await.unwrap();
    let refused = async |record| store.tokens().create(TokenId(2), record, 0).await.unwrap_err().to_string();
    assert!(refused(record("a", &["k:read"], None)).await.contains("named 'a'"));
    assert!(refused(record("no spaces", &["k:read"], None)).await.contains("not a valid token name"));
    assert!(refused(record("b", &[], None)).await.contains("rights"));
    assert!(refused(record("b", &["No Keyspace:read"], None)).await.contains("not a valid keyspace name"));
    assert!(store.tokens().set_rights("a", &[]).await.is_err());
    let kept = store.tokens().load().await.unwrap();
    assert_eq!(kept.tokens.len(), 1);
    assert_eq!(kept.tokens[&TokenId(1)].grants, ["k:read".parse().unwrap()]);
}

#[tokio::test]
async fn the_name_of_an_expired_token_can_be_reused() {
    let (_, store) = open().await;
    store.tokens().create(TokenId(1), record("a", &["k:read"], Some(10)), 0).await.unwrap();
    let again = store.tokens().create(TokenId(2), record("a", &["k:read"], None), 10).await;
    assert_eq!(again.unwrap().tokens.keys().collect::<Vec<_>>(), [&TokenId(2)]);
}

#[tokio::test]
async fn a_watch_reports_every_change_of_the_tokens() {
    let (_, store) = open().await;
    let mut events = store.watch();

    let made = store.tokens().create(TokenId(1), record("a", &["k:read"], None), 0).await.unwrap();
    assert_eq!(next_tokens(&mut events).await, made);
    let (_, revoked) = store.tokens().revoke("a").await.unwrap();
    assert_eq!(next_tokens(&mut events).await, revoked);
}

#[tokio::test(start_paused = true)]
async fn deleting_the_key_of_the_tokens_revokes_all() {
    let (metadata, store) = open().await;
    let mut events = store.watch();

    let made = store.tokens().create(TokenId(1), record("a", &["k:read"], None), 0).await.unwrap();
    assert_eq!(next_tokens(&mut events).await, made);
    metadata.txn(vec![], vec![delete(&store.tokens().key)]).await.unwrap();
    let reported = tokio::time::timeout(std::time::Duration::from_secs(60), next_tokens(&mut events));
    let reported = reported.await.expect("the watch must report the deletion");
    assert!(reported.tokens.is_empty() && reported.revision > made.revision);
    let again = store.tokens().create(TokenId(2), record("a", &["k:read"], None), 0).await.unwrap();
    assert_eq!(next_tokens(&mut events).await, again);
}

#[tokio::test]
async fn the_secret_is_not_in_the_store() {
    let (metadata, store) = open().await;
    let secret = Secret::random().unwrap();
    let kept = TokenRecord { hash: secret.hash(), ..record("a", &["k:read"], None) };
    store.tokens().create(TokenId(1), kept, 0).await.unwrap();
    let text = secret.to_text(&TokenId(1).to_string());
    let digits = text.rsplit('_').next().unwrap();
    for entry in metadata.list("").await.unwrap().entries {
        let value = String::from_utf8_lossy(&entry.value).into_owned();
        assert!(!value.contains(digits), "{}", entry.key);
    }
}

#[tokio::test]
async fn a_restore_adds_only_tokens_that_are_valid_and_free() {
    let (_, store) = open().await;
    let existing = record("alice", &["orders:read"], None);
    store.tokens().create(TokenId(1), existing.clone(), 10).await.unwrap();
    let saved = [
        (TokenId(1), record("same-id", &["*:admin"], None)),
        (TokenId(2), record("alice", &["*:admin"], None)),
        (TokenId(3), record("expired", &["*:admin"], Some(10))),
        (TokenId(4), record("shop", &["orders:write"], Some(11))),
    ];
    let with_invalid = [saved[3].clone(), (TokenId(5), record("no rights", &[], None))];
    assert!(store.tokens().restore(&with_invalid, 10).await.is_err());
    assert_eq!(store.tokens().load().await.unwrap().tokens.len(), 1);
    for _ in 0..2 {
        let table = store.tokens().restore(&saved, 10).await.unwrap();
        assert_eq!(table.tokens, [(TokenId(1), existing.clone()), saved[3].clone()].into());
    }
}
