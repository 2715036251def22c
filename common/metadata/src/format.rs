//! Stored form of the values of [`ClusterStore`](super::ClusterStore): JSON with a format number.
//!
//! Each value has its own struct here, so the types in the code can change without changing the stored format. The
//! cluster map is in `stored_map`.

use super::Revision;
use super::cluster_store::StoreError;
use crate::{TokenRecord, TokenTable};
use bytes::Bytes;
use fulcrum_api::secret::SecretHash;
use fulcrum_api::secret::TokenId;
use fulcrum_cluster::map::MapError;
use fulcrum_cluster::placement::PlacementTimeouts;
use fulcrum_cluster::rights::Grant;
use fulcrum_types::{ConfigVersion, Epoch, GroupConfiguration, Member, ModeChange, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const FORMAT: u32 = 1;

#[derive(Deserialize)]
struct Probe {
    format: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigurationV1 {
    format: u32,
    epoch: u64,
    primary: Option<u64>,
    /// The in-sync set, as pairs of node id and data id.
    in_sync: Vec<(u64, u64)>,
    replicas: Vec<u64>,
    /// The configuration version. Stored only for `raft` and `paxos` groups, which assign it themselves. Other groups
    /// use the revision of the key as their version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mode_change: Option<ModeChangeV1>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    left_async_in: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unverified: Option<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    leaving_votes: bool,
    /// The version minus the revision of the key. Stored only for groups that have left `raft` or `paxos`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    version_offset: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ModeChangeV1 {
    number: u64,
    to: String,
}

impl ModeChangeV1 {
    pub(super) fn of(change: ModeChange) -> Self {
        Self { number: change.number, to: change.to.to_string() }
    }

    pub(super) fn decode(self, key: &str) -> Result<ModeChange, StoreError> {
        Ok(ModeChange { number: self.number, to: self.to.parse().map_err(|error| corrupt(key, error))? })
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SettingsV1 {
    format: u32,
    rebuild_after_ms: u64,
    rebuilds: u64,
    rebalance_interval_ms: u64,
    failover_cooldown_ms: u64,
    /// Absent if the setting has its default, so that releases without it can still read the value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rebalance_after_ms: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TokensV1 {
    format: u32,
    tokens: Vec<TokenV1>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenV1 {
    id: u64,
    name: String,
    sha256: String,
    /// The token's rights, each in the form `keyspace:right`.
    rights: Vec<String>,
    created_ms: u64,
    expires_ms: Option<u64>,
}

/// Encodes a value, and checks that `read` accepts the result. No process could read or change a stored value that it
/// rejects.
pub(super) fn encode<T: Serialize, R>(
    key: &str,
    value: &T,
    read: impl FnOnce(&[u8]) -> Result<R, StoreError>,
) -> Result<Bytes, StoreError> {
    let unstorable = |why: String| MapError::Unstorable(format!("cannot store metadata key {key}: {why}"));
    let bytes = serde_json::to_vec(value).map_err(|error| unstorable(error.to_string()))?;
    match read(&bytes) {
        Ok(_) => Ok(bytes.into()),
        Err(error) => Err(unstorable(reason_of(error)).into()),
    }
}

/// Returns why a value is unreadable, without the advice to restore the store.
pub(super) fn reason_of(error: StoreError) -> String {
    match error {
        StoreError::Corrupt { detail, .. } => detail,
        other => other.to_string(),
    }
}

fn decode<T: DeserializeOwned>(key: &str, bytes: &[u8]) -> Result<T, StoreError> {
    probe(key, bytes, FORMAT)?;
    parse(key, bytes)
}

/// Returns the format number of a value. Fails if it is above `supported`.
pub(super) fn probe(key: &str, bytes: &[u8], supported: u32) -> Result<u32, StoreError> {
    let found = parse::<Probe>(key, bytes)?.format;
    if found > supported {
        return Err(StoreError::NewerFormat { key: key.to_owned(), found, supported });
    }
    Ok(found)
}

pub(super) fn parse<T: DeserializeOwned>(key: &str, bytes: &[u8]) -> Result<T, StoreError> {
    serde_json::from_slice(bytes).map_err(|error| corrupt(key, error))
}

pub(super) fn corrupt(key: &str, detail: impl ToString) -> StoreError {
    StoreError::Corrupt { key: key.to_owned(), detail: detail.to_string() }
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn encode_settings(key: &str, settings: &PlacementTimeouts) -> Result<Bytes, StoreError> {
    let stored = SettingsV1 {
        format: FORMAT,
        rebuild_after_ms: millis(settings.rebuild_after),
        rebuilds: settings.rebuilds as u64,
        rebalance_interval_ms: millis(settings.rebalance_interval),
        failover_cooldown_ms: millis(settings.failover_cooldown),
        rebalance_after_ms: Some(settings.rebalance_after)
            .filter(|after| *after != PlacementTimeouts::default().rebalance_after)
            .map(millis),
    };
    encode(key, &stored, |bytes| decode_settings(key, bytes))
}

pub(super) fn decode_settings(key: &str, bytes: &[u8]) -> Result<PlacementTimeouts, StoreError> {
    let stored: SettingsV1 = decode(key, bytes)?;
    Ok(PlacementTimeouts {
        rebuild_after: Duration::from_millis(stored.rebuild_after_ms),
        rebuilds: usize::try_from(stored.rebuilds).unwrap_or(usize::MAX),
        rebalance_interval: Duration::from_millis(stored.rebalance_interval_ms),
        failover_cooldown: Duration::from_millis(stored.failover_cooldown_ms),
        rebalance_after: stored
            .rebalance_after_ms
            .map_or(PlacementTimeouts::default().rebalance_after, Duration::from_millis),
    })
}

pub(super) fn encode_configuration(key: &str, config: &GroupConfiguration) -> Result<Bytes, StoreError> {
    let stored = ConfigurationV1 {
        format: FORMAT,
        epoch: config.epoch.0,
        primary: config.primary.map(|n| n.0),
        in_sync: config.in_sync.iter().map(|m| (m.node.0, m.data.0)).collect(),
        replicas: config.replicas.iter().map(|n| n.0).collect(),
        version: config.is_voting().then_some(config.version.0),
        mode_change: config.mode_change.map(ModeChangeV1::of),
        left_async_in: Some(config.left_async_in.0).filter(|epoch| *epoch > 0),
        unverified: Some(config.unverified.0).filter(|epoch| *epoch > 0),
        leaving_votes: config.leaving_votes,
        version_offset: config.has_left_votes().then(|| config.version_offset()),
    };
    encode(key, &stored, |bytes| decode_configuration(key, bytes, ConfigVersion(1)))
}

/// Decodes a stored configuration. `revision` is the revision of its key.
pub(super) fn decode_configuration(
    key: &str,
    bytes: &[u8],
    revision: ConfigVersion,
) -> Result<GroupConfiguration, StoreError> {
    let stored: ConfigurationV1 = decode(key, bytes)?;
    let after_votes = stored.version_offset.map(|offset| offset.saturating_add(revision.0));
    let configuration = GroupConfiguration {
        version: ConfigVersion(after_votes.or(stored.version).unwrap_or_default()),
        epoch: Epoch(stored.epoch),
        primary: stored.primary.map(NodeId),
        in_sync: stored.in_sync.into_iter().map(|(node, data)| Member::new(node, data)).collect(),
        replicas: stored.replicas.into_iter().map(NodeId).collect(),
        replicas_version: after_votes.map_or(ConfigVersion::ZERO, |_| revision),
        mode_change: stored.mode_change.map(|change| change.decode(key)).transpose()?,
        left_async_in: Epoch(stored.left_async_in.unwrap_or_default()),
        unverified: Epoch(stored.unverified.unwrap_or_default()),
        leaving_votes: stored.leaving_votes,
    };
    Ok(configuration.stored_in(revision))
}

pub(super) fn encode_tokens(key: &str, table: &TokenTable) -> Result<Bytes, StoreError> {
    let tokens = table.tokens.iter().map(|(id, token)| TokenV1 {
        id: id.0,
        name: token.name.clone(),
        sha256: token.hash.to_hex(),
        rights: token.grants.iter().map(Grant::to_string).collect(),
        created_ms: token.created_ms,
        expires_ms: token.expires_ms,
    });
    let stored = TokensV1 { format: FORMAT, tokens: tokens.collect() };
    encode(key, &stored, |bytes| decode_tokens(key, bytes, Revision(1)))
}

pub(super) fn decode_tokens(key: &str, bytes: &[u8], revision: Revision) -> Result<TokenTable, StoreError> {
    let stored: TokensV1 = decode(key, bytes)?;
    let token = |stored: TokenV1| {
        let hash =
            SecretHash::from_hex(&stored.sha256).ok_or_else(|| corrupt(key, "the hash of a token is invalid"))?;
        let grants = stored.rights.iter().map(|right| right.parse::<Grant>());
        let record = TokenRecord {
            name: stored.name,
            hash,
            grants: grants.collect::<Result<_, _>>().map_err(|error| corrupt(key, error))?,
            created_ms: stored.created_ms,
            expires_ms: stored.expires_ms,
        };
        Ok((TokenId(stored.id), record))
    };
    Ok(TokenTable { revision, tokens: stored.tokens.into_iter().map(token).collect::<Result<_, StoreError>>()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_survives_a_round_trip() {
        let config = GroupConfiguration {
            version: ConfigVersion(4),
            epoch: Epoch(3),
            primary: Some(NodeId(2)),
            in_sync: vec![Member::new(2, u64::MAX)],
            replicas: vec![NodeId(1), NodeId(2)],
            ..GroupConfiguration::default()
        };
        let bytes = encode_configuration("g1", &config).unwrap();
        assert_eq!(decode_configuration("g1", &bytes, ConfigVersion(4)).unwrap(), config);
        let golden = r#"{"format":1,"epoch":3,"primary":2,"in_sync":[[2,18446744073709551615]],"replicas":[1,2]}"#;
        assert_eq!(std::str::from_utf8(&bytes).unwrap(), golden);
    }

    #[test]
    fn the_record_of_a_voting_group_keeps_the_version_of_the_group() {
        let config = GroupConfiguration {
            version: ConfigVersion::first_of(Epoch(3)).next(),
            epoch: Epoch(3),
            primary: Some(NodeId(2)),
            in_sync: vec![Member::new(2, 5)],
            replicas: vec![NodeId(1), NodeId(2)],
            replicas_version: ConfigVersion(4),
            mode_change: Some(ModeChange { number: 2, to: fulcrum_types::Mode::Raft }),
            left_async_in: Epoch(1),
            unverified: Epoch(2),
            leaving_votes: false,
        };
        let bytes = encode_configuration("g1", &config).unwrap();
        let golden = r#"{"format":1,"epoch":3,"primary":2,"in_sync":[[2,5]],"replicas":[1,2],"version":206158430209,"mode_change":{"number":2,"to":"raft"},"left_async_in":1,"unverified":2}"#;
        assert_eq!(std::str::from_utf8(&bytes).unwrap(), golden);
        let read = decode_configuration("g1", &bytes, ConfigVersion(9)).unwrap();
        assert_eq!((read.version, read.store_version()), (config.version, ConfigVersion(9)));
        assert_eq!(read, config.stored_in(ConfigVersion(9)));
    }

    #[test]
    fn every_write_raises_the_version_of_a_group_that_has_left_raft() {
        let stored_at = |config: &GroupConfiguration, revision| {
            let bytes = encode_configuration("g1", config).unwrap();
            let read = decode_configuration("g1", &bytes, ConfigVersion(revision)).unwrap();
            assert_eq!(read, config.clone().stored_in(ConfigVersion(revision)));
            read
        };
        let frozen = GroupConfiguration {
            version: ConfigVersion::first_of(Epoch(1)).next(),
            epoch: Epoch(1),
            leaving_votes: true,
            ..GroupConfiguration::default()
        };
        let frozen = stored_at(&frozen, 500);
        let to = fulcrum_types::Mode::Sync;
        let proposal = GroupConfiguration {
            mode_change: Some(ModeChange { number: 1, to }),
            leaving_votes: false,
            ..frozen.clone()
        };
        let first = stored_at(&proposal, 501);
        let second = stored_at(&first, 900);
        assert!(frozen.is_voting() && first.has_left_votes() && !second.is_voting());
        assert!(frozen.version < first.version && first.version < second.version);
        assert!(second.version < ConfigVersion::first_of(Epoch(2)));
        assert_eq!(second.store_version(), ConfigVersion(900));
    }

    #[test]
    fn tokens_survive_a_round_trip() {
        let record = TokenRecord {
            name: "app".into(),
            hash: SecretHash::from_hex(&"0a".repeat(32)).unwrap(),
            grants: vec!["orders:read".parse().unwrap(), "*:admin".parse().unwrap()],
            created_ms: 5,
            expires_ms: None,
        };
        let table = TokenTable { revision: Revision(4), tokens: [(TokenId(7), record)].into() };
        let bytes = encode_tokens("tokens", &table).unwrap();
        assert_eq!(decode_tokens("tokens", &bytes, Revision(4)).unwrap(), table);
        let golden = format!(
            r#"{{"format":1,"tokens":[{{"id":7,"name":"app","sha256":"{}","rights":["orders:read","*:admin"],"created_ms":5,"expires_ms":null}}]}}"#,
            "0a".repeat(32)
        );
        assert_eq!(std::str::from_utf8(&bytes).unwrap(), golden);
        let broken = golden.replace("0a0a", "xx");
        assert!(decode_tokens("tokens", broken.as_bytes(), Revision(1)).is_err());
    }

    #[test]
    fn errors_about_unreadable_values_name_the_key() {
        let newer = decode_configuration("g1", br#"{"format":2,"quorums":[]}"#, ConfigVersion(1)).unwrap_err();
        assert!(matches!(newer, StoreError::NewerFormat { found: 2, supported: 1, .. }));
        for bad in ["", "{}", "[]", r#"{"format":1}"#, r#"{"format":1,"epoch":-1}"#, "\u{0}"] {
            let error = decode_configuration("the-group", bad.as_bytes(), ConfigVersion(1)).unwrap_err();
            assert!(error.to_string().contains("the-group"), "{error}");
        }
    }
}
