//! TLS to etcd: which certificates are rejected, and the error messages.

use super::{config_for, next, put};
use crate::etcd::{EtcdConfig, EtcdMetadata};
use crate::{Metadata, MetadataError, Op, Revision};
use fulcrum_test_support::certificates::{Authority, Holds, Signed};
use fulcrum_test_support::etcd::Etcd;
use std::path::Path;
use std::time::Duration;

const HERE: &[&str] = &["localhost", "127.0.0.1"];

/// Starts an etcd that serves TLS with `certificate` and requires client certificates.
fn encrypted(authority: &Authority, own: Signed) -> Etcd {
    let [certificate, key, ca] = [own.certificate, own.key, authority.file()].map(|file| file.display().to_string());
    Etcd::start_with(&["--cert-file", &certificate, "--key-file", &key, "--client-cert-auth", "--trusted-ca-file", &ca])
}

fn reached(etcd: &Etcd, authority: &Path, own: Option<&Signed>) -> EtcdConfig {
    EtcdConfig {
        ca_file: Some(authority.to_owned()),
        certificate_file: own.map(|own| own.certificate.clone()),
        key_file: own.map(|own| own.key.clone()),
        ..config_for(etcd)
    }
}

/// Checks that every call fails with `Unavailable` (never `NoSuchLease`), and that the error's reason contains all
/// `words`.
async fn is_refused(config: EtcdConfig, words: &[&str]) {
    let store = EtcdMetadata::new(config).unwrap();
    let reason = match store.get("/a").await {
        Err(MetadataError::Unavailable(reason)) => reason,
        other => panic!("{other:?}"),
    };
    for word in words {
        assert!(reason.contains(word), "the reason lacks '{word}': {reason}");
    }
    let lease = store.keep_alive(crate::LeaseId(7)).await.unwrap_err();
    assert!(!matches!(lease, MetadataError::NoSuchLease { .. }), "{lease}");
    assert!(store.txn(vec![], vec![Op::put("/a", "2")]).await.is_err());
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn all_calls_succeed_with_mutual_tls() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new(folder.path());
    let mut etcd = encrypted(&authority, authority.sign("etcd", HERE, Holds::Now));
    let own = authority.sign("node", &["node"], Holds::Now);
    let store = EtcdMetadata::new(reached(&etcd, &authority.file(), Some(&own))).unwrap();
    let revision = put(&store, "/a", "1").await;
    let mut changes = store.watch("/", revision).await.unwrap();
    assert_eq!(next(&mut changes).await.unwrap().revision(), revision);
    let lease = store.grant_lease(Duration::from_secs(60)).await.unwrap();
    store.keep_alive(lease).await.unwrap();

    etcd.stop();
    assert!(matches!(store.get("/a").await, Err(MetadataError::Unavailable(_))));
    etcd.start_again();
    let mut tries = 0;
    while store.keep_alive(lease).await.is_err() {
        tries += 1;
        assert!(tries < 100, "the lease was not renewed within 5 s");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(store.get("/a").await.unwrap().unwrap().mod_revision, revision);
    assert!(store.watch("/", Revision(1)).await.is_ok());
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn errors_of_invalid_certificates_name_the_setting_to_change() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new(&folder.path().join("authority"));
    let stranger = Authority::new(&folder.path().join("stranger"));
    let namesake = Authority::new(&folder.path().join("later/authority"));
    let etcd = encrypted(&authority, authority.sign("etcd", HERE, Holds::Now));
    let own = authority.sign("node", &["node"], Holds::Now);
    let foreign = stranger.sign("foreign", &["node"], Holds::Now);
    for wrong in [&stranger, &namesake] {
        is_refused(reached(&etcd, &wrong.file(), Some(&own)), &["etcd.ca_file"]).await;
    }
    is_refused(reached(&etcd, &authority.file(), Some(&foreign)), &["etcd.certificate_file"]).await;
    is_refused(reached(&etcd, &authority.file(), None), &["etcd.certificate_file"]).await;
    let plain = EtcdConfig { endpoints: vec![etcd.endpoint().replace("https", "http")], ..EtcdConfig::default() };
    is_refused(plain, &[]).await;
    let right = EtcdMetadata::new(reached(&etcd, &authority.file(), Some(&own))).unwrap();
    assert_eq!(right.get("/a").await, Ok(None));
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn an_expired_certificate_of_etcd_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new(folder.path());
    let etcd = encrypted(&authority, authority.sign("etcd", HERE, Holds::Expired));
    let own = authority.sign("node", &["node"], Holds::Now);
    let config = reached(&etcd, &authority.file(), Some(&own));
    let (endpoint, advice) = (etcd.endpoint(), "has expired: renew it on etcd's members");
    is_refused(config, &[&endpoint, advice]).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_name_in_etcds_certificate_can_be_configured() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new(folder.path());
    let etcd = encrypted(&authority, authority.sign("etcd", &["etcd.example"], Holds::Now));
    let own = authority.sign("node", &["node"], Holds::Now);
    let config = reached(&etcd, &authority.file(), Some(&own));
    is_refused(config.clone(), &["etcd.server_name"]).await;
    let named = EtcdConfig { server_name: Some("etcd.example".to_owned()), ..config };
    put(&EtcdMetadata::new(named).unwrap(), "/a", "1").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_renewed_certificate_is_used_without_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new(folder.path());
    let etcd = encrypted(&authority, authority.sign("etcd", HERE, Holds::Now));
    let strangers = Authority::new(&folder.path().join("strangers")).sign("node", &["node"], Holds::Now);
    let own = authority.sign("node", &["node"], Holds::Now);
    std::fs::rename(&strangers.certificate, &own.certificate).unwrap();
    std::fs::rename(&strangers.key, &own.key).unwrap();
    let store = EtcdMetadata::new(reached(&etcd, &authority.file(), Some(&own))).unwrap();
    assert!(store.get("/a").await.is_err());
    let _ = authority.sign("node", &["node"], Holds::Now);
    put(&store, "/a", "1").await;
}

#[test]
fn invalid_certificate_files_are_reported_with_their_setting() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new(folder.path());
    let own = authority.sign("node", &["node"], Holds::Now);
    let other = authority.sign("other", &["node"], Holds::Now);
    let expired = authority.sign("expired", &["node"], Holds::Expired);
    let garbage = folder.path().join("garbage.pem");
    std::fs::write(&garbage, "no certificate").unwrap();
    let good = EtcdConfig {
        endpoints: vec!["https://127.0.0.1:1".to_owned()],
        ca_file: Some(authority.file()),
        certificate_file: Some(own.certificate.clone()),
        key_file: Some(own.key.clone()),
        ..EtcdConfig::default()
    };
    assert!(EtcdMetadata::new(good.clone()).is_ok());
    let refused = |change: &dyn Fn(&mut EtcdConfig), words: &[&str]| {
        let mut config = good.clone();
        change(&mut config);
        let message = EtcdMetadata::new(config).err().unwrap().to_string();
        for word in words {
            assert!(message.contains(word), "the message lacks '{word}': {message}");
        }
    };
    refused(&|c| c.ca_file = Some("/no/such.pem".into()), &["etcd.ca_file", "/no/such.pem"]);
    refused(&|c| c.ca_file = Some(garbage.clone()), &["etcd.ca_file", "garbage.pem"]);
    refused(&|c| c.key_file = Some(garbage.clone()), &["etcd.key_file", "garbage.pem"]);
    refused(&|c| c.key_file = Some(other.key.clone()), &["etcd.certificate_file"]);
    let use_expired = |c: &mut EtcdConfig| {
        c.certificate_file = Some(expired.certificate.clone());
        c.key_file = Some(expired.key.clone());
    };
    refused(&use_expired, &["etcd.certificate_file", "expired.pem", "has expired: renew it"]);
    refused(&|c| c.server_name = Some("not a name".into()), &["server name"]);
}
