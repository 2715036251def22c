//! Begins to change the options of a keyspace.

use super::{AdminService, invalid, late, store_error};
use crate::dispatch::RoutedRequest;
use crate::service::unexpected;
use bytes::Bytes;
use fulcrum_common::keyspace::{KeyspaceSpec, Resolution, siblings_remain};
use fulcrum_common::routing::{RequestKind, understood};
use fulcrum_common::wire::{map, v1};
use fulcrum_common::{Keyspace, MapError};
use fulcrum_types::{Answer, Conflicts, GroupId, Level, Mode, Operation, Query, ReadRequest, RequestError};
use futures::future::join_all;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// The search for siblings in a group ends when it has found this many keys.
const ENOUGH_KEYS: usize = 10;
/// Limits for one page of that search.
const PAGE_ROWS: u32 = 1_000;
const PAGE_BYTES: u32 = 1 << 20;

impl AdminService {
    pub(super) async fn alter(
        &self,
        request: &v1::AlterKeyspaceRequest,
        until: Instant,
    ) -> Result<v1::Keyspace, Status> {
        let (name, spec) = (&request.name, request.spec.clone().unwrap_or_default().into());
        let resolution = match request.resolve_by_last_writer {
            true => Resolution::LastWriterWins,
            false => Resolution::Wait,
        };
        let change = async {
            let map = self.store.load_map().await.map_err(store_error)?;
            let Some(keyspace) = map.keyspace_by_name(name).filter(|found| found.is_converted_by(&spec)) else {
                return self.store.begin_alter(name, &spec).await.map_err(store_error);
            };
            if resolution == Resolution::Wait {
                self.reject_siblings(keyspace, &spec, until).await?;
            }
            let now_ms = self.clock.now().wall_ms;
            let begun = self.store.begin_conversion(name, &spec, resolution, now_ms).await;
            begun.map_err(store_error)
        };
        let begun = timeout_at(until, change).await.map_err(|_| late())??;
        self.wait_for_map(begun.version(), until).await;
        let keyspace = begun.keyspace_by_name(name);
        let keyspace = keyspace.ok_or_else(|| store_error(MapError::NoSuchKeyspace(name.clone()).into()))?;
        Ok(map::keyspace_to_wire(keyspace, begun.active_groups_of(keyspace.id)))
    }

    /// Fails if `spec` turns the keyspace towards an ordered mode and keys have siblings. The search takes at most half
    /// of the remaining time. It may miss keys, because the moves check each key again.
    async fn reject_siblings(
        &self,
        keyspace: &Arc<Keyspace>,
        spec: &KeyspaceSpec,
        until: Instant,
    ) -> Result<(), Status> {
        let turns = spec.named_mode().is_some_and(Mode::is_ordered) && !keyspace.target().mode.is_ordered();
        if !turns || keyspace.options.conflicts != Conflicts::Siblings {
            return Ok(());
        }
        let until = until - until.saturating_duration_since(Instant::now()) / 2;
        let map = self.dispatch.table.view().map.clone();
        let groups = map.active_groups_of(keyspace.id);
        let searches = groups
            .filter(|group| keyspace.is_leaderless(*group))
            .map(|group| async move {
                let mut found = Vec::new();
                if let Err(error) = self.find_siblings(keyspace, group, until, &mut found).await {
                    tracing::debug!(%group, %error, "the search for siblings has ended early");
                }
                found
            });
        let mut keys = join_all(searches).await.concat();
        keys.sort_unstable();
        match keys.is_empty() {
            true => Ok(()),
            false => Err(invalid(format!("nothing was changed: {}", siblings_remain(&keys)))),
        }
    }

    /// Adds the first keys of a group that have siblings to `found`.
    async fn find_siblings(
        &self,
        keyspace: &Arc<Keyspace>,
        group: GroupId,
        until: Instant,
        found: &mut Vec<Bytes>,
    ) -> Result<(), RequestError> {
        let mut start = Bytes::new();
        loop {
            let query = Query::Scan {
                start,
                end: Bytes::new(),
                limit: PAGE_ROWS,
                max_bytes: PAGE_BYTES,
            };
            let request = RoutedRequest {
                keyspace: keyspace.clone(),
                group,
                operation: Operation::Read(ReadRequest::new(Level::Session, query)),
                kind: RequestKind::Read(Level::Session),
                name: "scan",
                until,
                passthrough: false,
                in_doubt: false,
                session: None,
                ordered_only: false,
            };
            let reply = self.dispatch.run_uncounted(&request, Instant::now()).await?;
            let (rows, complete) = match understood(reply)?.answer {
                Answer::ObjectRows { rows, complete } => (rows, complete),
                other => return Err(unexpected(&other)),
            };
            let conflicts = rows.iter().filter(|(_, siblings)| siblings.values.len() > 1);
            found.extend(conflicts.map(|(key, _)| key.clone()));
            match rows.last() {
                Some((last, _)) if !complete && found.len() < ENOUGH_KEYS => start = [last, &[0][..]].concat().into(),
                _ => return Ok(()),
            }
        }
    }
}
