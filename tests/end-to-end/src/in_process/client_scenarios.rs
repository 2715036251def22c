//! Runs `clients/scenarios.json` against the Rust package. `internals/packages.md` defines the format.

use super::support::{channel, connect, create, start};
use bytes::Bytes;
use fulcrum_api::wire::v1::{self, kv_client::KvClient, write_lock_request::Action};
use fulcrum_client::{
    Append, BatchGet, ChangeKind, Client, Condition, Error, Get, Keyspace, Level, Lock, LockRequest, Mutation, Range,
    Row, Scan, Sibling, Snapshot, Transaction, Version, WatchEvent, WatchEvents, Write, WriteOp, WriteOutcome,
    outside_transaction,
};
use fulcrum_test_support::eventually;
use fulcrum_test_support::wait::TIMEOUT;
use futures::future::join_all;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

#[fulcrum_sim_hosts::test]
async fn the_rust_package_passes_the_shared_scenarios() {
    let file = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../clients/scenarios.json"));
    let file: Value = serde_json::from_str(&file.unwrap()).unwrap();
    let cluster = start(3).await;
    let clients = [connect(&cluster).await, connect(&cluster).await];
    for (name, spec) in file["keyspaces"].as_object().unwrap() {
        create(&clients[0], name, text(spec, "mode"), spec["groups"].as_u64().unwrap().try_into().unwrap()).await;
    }
    let scenarios = file["scenarios"].as_object().unwrap().iter().map(|(name, steps)| {
        let runner = Runner {
            name,
            clients: &clients,
            router: cluster.router_address(),
            saved: RefCell::default(),
            locks: RefCell::default(),
            watches: RefCell::default(),
            followers: RefCell::default(),
            snapshots: RefCell::default(),
        };
        async move {
            let ran = tokio::time::timeout(TIMEOUT, runner.run(list(steps))).await;
            assert!(ran.is_ok(), "timed out: {name}");
        }
    });
    join_all(scenarios).await;
}

/// The state of one scenario.
struct Runner<'a> {
    name: &'a str,
    clients: &'a [Client; 2],
    router: SocketAddr,
    saved: RefCell<HashMap<String, Value>>,
    locks: RefCell<HashMap<String, Lock>>,
    watches: RefCell<HashMap<String, WatchEvents>>,
    followers: RefCell<HashMap<String, BoxStream<'static, Result<Row, Error>>>>,
    snapshots: RefCell<HashMap<String, Snapshot>>,
}

impl Runner<'_> {
    async fn run(&self, steps: &[Value]) {
        for step in steps {
            let step = &self.substitute(step);
            let result = if step["eventually"] == true {
                eventually!(step, Some(outcome(self.call(step).await)).filter(|result| matches(result, step)))
            } else if step["do"] == "transaction" {
                outcome(self.transaction(step).await)
            } else {
                outcome(self.call(step).await)
            };
            self.check(step, result);
        }
    }

    fn check(&self, step: &Value, result: Value) {
        assert!(matches(&result, step), "{}\n  step: {step}\nresult: {result}", self.name);
        if let Some(name) = step["save"].as_str() {
            self.saved.borrow_mut().insert(name.to_owned(), result);
        }
    }

    /// Replaces each `"$name.field"` with the saved value.
    fn substitute(&self, value: &Value) -> Value {
        match (value, value.as_str().and_then(|text| text.strip_prefix('$')?.split_once('.'))) {
            (_, Some((name, field))) => self.saved.borrow()[name][field].clone(),
            (Value::Object(fields), _) => fields.iter().map(|(name, one)| (name, self.substitute(one))).collect(),
            _ => value.clone(),
        }
    }

    async fn call(&self, step: &Value) -> Result<Value, Error> {
        if let Some(name) = step["snapshot"].as_str() {
            return call_in_snapshot(&self.snapshot(name), step).await;
        }

        let keyspace = &self.clients[usize::from(step["client"] == 2)].keyspace(keyspace_of(step));
        let (key, name) = (text(step, "key"), text(step, "name"));
        match text(step, "do") {
            "ensure_keyspace" => {
                let spec: v1::KeyspaceSpec = serde_json::from_value(step["options"].clone()).unwrap();
                self.clients[0].admin().ensure_keyspace(keyspace.name(), spec.into()).await.map(|_| json!({}))
            }
            "get" => get(keyspace.get(key), step).await,
            "put" => write(keyspace.put(key, text(step, "value")), step).await,
            "delete" => write(keyspace.delete(key), step).await,
            "increment" => write(keyspace.increment(key, step["by"].as_i64().unwrap()), step).await,
            "append" | "append_many" | "follow" | "rows" => self.call_on_feed(keyspace, step).await,
            "get_many" => get_many(keyspace.batch_get(texts(&step["keys"])), step).await,
            "put_many" | "delete_many" => write_many(keyspace, step).await,
            "scan" => scan(keyspace.scan(range(step)), step).await,
            "count" if step["allow_torn"] == true => {
                Ok(json!({"count": keyspace.scan(range(step)).allow_torn().count().await?}))
            }
            "count" => Ok(json!({"count": keyspace.scan(range(step)).count().await?})),
            "delete_range" => Ok(json!({"deleted": keyspace.delete_range(range(step)).await?.deleted})),
            "siblings" => {
                let values = keyspace.get(key).siblings().await?.values;
                let rows: Vec<Row> = keyspace.scan(Range::prefix(key)).rows().try_collect().await?;
                assert_eq!(rows[0].written_at_ms, values[0].written_at_ms);
                Ok(json!({"values": sorted(&values, None), "written_at_ms": values[0].written_at_ms}))
            }
            "update" => {
                keyspace.update(key, |values| sorted(values, Some(text(step, "add"))).join("+")).await?;
                Ok(json!({}))
            }
            "touch" => Ok(json!({"exists": keyspace.touch(key, ttl(step).unwrap()).await?})),
            "lock" => {
                let request = step["holder"].as_str().into_iter().fold(keyspace.lock(key), LockRequest::holder);
                Ok(self.keep(name, Some(request.await?)))
            }
            "held_lock" | "locks" | "break_lock" => self.call_on_held_locks(keyspace, step).await,
            "try_lock" => Ok(self.keep(name, keyspace.lock(key).try_lock().await?)),
            "unlock" => {
                let lock = self.locks.borrow_mut().remove(name).unwrap();
                lock.release().await.map(|_| json!({}))
            }
            "snapshot" => {
                let snapshot = self.clients[0].snapshot(texts(&step["keyspaces"])).await?;
                self.snapshots.borrow_mut().insert(name.to_owned(), snapshot);
                Ok(json!({}))
            }
            "close" => {
                self.snapshot(name).end().await;
                Ok(json!({}))
            }
            "watch" => {
                let events = keyspace.watch().prefix(text(step, "prefix")).with_current().events();
                self.watches.borrow_mut().insert(name.to_owned(), events);
                Ok(json!({}))
            }
            "events" => self.events(name, step["count"].as_u64().unwrap()).await,
            other => panic!("unknown call {other}"),
        }
    }

    fn snapshot(&self, name: &str) -> Snapshot {
        self.snapshots.borrow()[name].clone()
    }

    async fn call_on_feed(&self, keyspace: &Keyspace, step: &Value) -> Result<Value, Error> {
        let (prefix, name) = (text(step, "prefix"), text(step, "name").to_owned());
        match text(step, "do") {
            "append" => {
                let append = keyspace.append(prefix, text(step, "value"));
                let appended = ttl(step).into_iter().fold(append, Append::expires_in).await?;
                Ok(json!({"key": utf8(&appended.key), "version": appended.version}))
            }
            "append_many" => {
                let keys = keyspace.append_many(prefix, texts(&step["values"]), ttl(step)).await?;
                Ok(json!({"keys": Vec::from_iter(keys.iter().map(|key| utf8(key)))}))
            }
            "follow" => {
                self.followers.borrow_mut().insert(name, keyspace.follow(prefix, text(step, "after")));
                Ok(json!({}))
            }
            _ => {
                let mut follower = self.followers.borrow_mut().remove(&name).unwrap();
                let next = follower.by_ref().take(step["count"].as_u64().unwrap() as usize);
                let found: Vec<_> = next.map_ok(|row| (row.key, row.value.value)).try_collect().await?;
                self.followers.borrow_mut().insert(name, follower);
                Ok(rows(&found))
            }
        }
    }

    async fn call_on_held_locks(&self, keyspace: &Keyspace, step: &Value) -> Result<Value, Error> {
        if step["do"] == "locks" {
            let locks = keyspace.locks().await?;
            let keys = Vec::from_iter(locks.iter().map(|lock| String::from_utf8_lossy(&lock.name)));
            return Ok(json!({"keys": keys, "holders": Vec::from_iter(locks.iter().map(|lock| &lock.holder))}));
        }

        let Some(lock) = keyspace.held_lock(text(step, "key")).await? else { return Ok(json!({"token": null})) };
        if step["do"] == "break_lock" {
            let release = Action::Release(v1::write_lock_request::Release { token: lock.token.0 });
            let keyspace = keyspace.name().to_owned();
            let request =
                v1::WriteLockRequest { keyspace, name: lock.name, action: Some(release), ..Default::default() };
            KvClient::new(channel(self.router)).write_lock(request).await.unwrap();
        }
        let has_default_holder = lock.holder.ends_with(&format!(":{}", std::process::id()));
        Ok(json!({"token": lock.token, "has_default_holder": has_default_holder}))
    }

    fn keep(&self, name: &str, lock: Option<Lock>) -> Value {
        let result = json!({"acquired": lock.is_some(), "token": lock.as_ref().map(|lock| lock.token().0)});
        self.locks.borrow_mut().extend(lock.map(|lock| (name.to_owned(), lock)));
        result
    }

    async fn events(&self, name: &str, count: u64) -> Result<Value, Error> {
        let mut watch = self.watches.borrow_mut().remove(name).unwrap();
        let mut events = Vec::new();
        while (events.len() as u64) < count {
            events.push(match watch.try_next().await?.unwrap() {
                WatchEvent::Current { row, .. } => format!("current {} {}", utf8(&row.key), utf8(&row.value.value)),
                WatchEvent::CurrentComplete => "current_complete".to_owned(),
                WatchEvent::Change { change, .. } => match change.kind {
                    ChangeKind::Put(put) if put.expires_at_ms > 0 => {
                        let ttl_ms = put.expires_at_ms - change.time.0;
                        format!("put {} {} for {ttl_ms} ms", utf8(&change.key), utf8(&put.value))
                    }
                    ChangeKind::Put(put) => format!("put {} {}", utf8(&change.key), utf8(&put.value)),
                    ChangeKind::Delete { .. } => format!("deleted {}", utf8(&change.key)),
                    ChangeKind::Renew { .. } => panic!("an unrequested renewal"),
                    ChangeKind::Expire { .. } => format!("expired {}", utf8(&change.key)),
                },
                WatchEvent::Progress(_) => continue,
            });
        }
        self.watches.borrow_mut().insert(name.to_owned(), watch);
        Ok(json!({"events": events}))
    }

    async fn transaction(&self, step: &Value) -> Result<Value, Error> {
        let meanwhile = &Cell::new(list(&step["meanwhile"]));
        let attempt = |t: Transaction| async move {
            for inner in list(&step["steps"]) {
                let result =
                    if inner["plain"] == true { self.call(inner).await } else { self.call_in(&t, inner).await };
                self.check(inner, result?);
            }
            for outer in meanwhile.take() {
                self.check(outer, outcome(outside_transaction(self.call(outer)).await));
            }
            Ok::<_, Error>(())
        };
        let done = self.clients[0].transaction(attempt).await?;
        let lock_lost = done.outcome.as_ref().is_err_and(|failed| failed.is_fence);
        let keys = Vec::from_iter(done.appended_keys.iter().map(|key| utf8(key)));
        Ok(
            json!({"applied": done.committed(), "lock_lost": lock_lost, "attempts": done.attempts, "appended_keys": keys}),
        )
    }

    async fn call_in(&self, t: &Transaction, step: &Value) -> Result<Value, Error> {
        let (keyspace, key) = (keyspace_of(step), text(step, "key"));
        match text(step, "do") {
            "get" => return Ok(json!({"value": t.get(keyspace, key).await?.map(|value| utf8(&value))})),
            "scan" => {
                let mut scan = t.scan(keyspace, range(step));
                if let Some(limit) = step["limit"].as_u64() {
                    scan = scan.limit(limit.try_into().unwrap());
                }
                if let Some(last_key) = step["after"].as_str() {
                    scan = scan.after_key(last_key);
                }
                return Ok(rows(&if step["reverse"] == true { scan.reverse() } else { scan }.await?));
            }
            "put" => {
                if step["if"] == "exists" {
                    t.if_exists(keyspace, key);
                }
                let put = t.put(keyspace, key, text(step, "value"));
                if let Some(ttl) = ttl(step) {
                    put.expires_in(ttl);
                } else if step["keep_expiry"] == true {
                    put.keep_expiry();
                }
            }
            "delete" => t.delete(keyspace, key),
            "delete_range" => return Ok(json!({"deleted": t.delete_range(keyspace, range(step)).await?})),
            "increment" => {
                let mut increment = t.increment(keyspace, key, step["by"].as_i64().unwrap());
                if let Some(bound) = step["at_least"].as_i64() {
                    increment.at_least(bound);
                }
                if let Some(bound) = step["at_most"].as_i64() {
                    increment.at_most(bound);
                }
                if let Some(ttl) = ttl(step) {
                    increment.expires_in(ttl);
                }
            }
            "append" => t.append(keyspace, text(step, "prefix"), text(step, "value")),
            "fence" => t.fence(&self.locks.borrow()[text(step, "name")]),
            other => panic!("unknown call {other} in a transaction"),
        }
        Ok(json!({}))
    }
}

async fn call_in_snapshot(snapshot: &Snapshot, step: &Value) -> Result<Value, Error> {
    let keyspace = snapshot.keyspace(keyspace_of(step));
    match text(step, "do") {
        "get" => get(keyspace.get(text(step, "key")), step).await,
        "get_many" => get_many(keyspace.batch_get(texts(&step["keys"])), step).await,
        "scan" => scan(keyspace.scan(range(step)), step).await,
        "count" => Ok(json!({"count": keyspace.scan(range(step)).count().await?})),
        other => panic!("unknown call {other} in a snapshot"),
    }
}

async fn get_many(batch: BatchGet<'_>, step: &Value) -> Result<Value, Error> {
    let found = if step["allow_torn"] == true { batch.allow_torn() } else { batch }.await?;
    let values = found.items.into_iter().map(|item| item.unwrap().map(|found| unpadded(&found.value, step)));
    Ok(json!({"values": values.collect::<Vec<_>>(), "whole": found.receipts.iter().all(|receipt| receipt.is_whole)}))
}

async fn get(mut get: Get<'_>, step: &Value) -> Result<Value, Error> {
    for level in step["accept"].as_array().into_iter().flatten() {
        get = get.or_at(level.as_str().unwrap().parse().unwrap());
    }
    if let Some(target) = step["within_ms"].as_u64() {
        get = get.latency_target(Duration::from_millis(target));
    }
    let got = match &step["level"] {
        Value::Null => get,
        Value::String(name) => get.at(name.parse().unwrap()),
        bound => get.at(Level::Bounded(Duration::from_millis(bound.as_u64().unwrap()))),
    };
    let got = got.await?;
    let Some(found) = got.value else { return Ok(json!({"value": null})) };
    let asked = match got.receipt.asked {
        Level::Bounded(bound) => json!(bound.as_millis() as u64),
        level => json!(level.name()),
    };
    let (value, expires, mode) = (utf8(&found.value), found.expires_at_ms > 0, got.receipt.mode.to_string());
    Ok(json!({
        "value": value, "version": found.version.0, "expires": expires, "expires_at_ms": found.expires_at_ms,
        "mode": mode, "asked": asked, "lowered": got.receipt.lowered,
    }))
}

async fn write(mut write: Write<'_>, step: &Value) -> Result<Value, Error> {
    write = match (text(step, "if"), step["if"].as_u64()) {
        ("absent", _) => write.only_if(Condition::Absent).into(),
        ("exists", _) => write.only_if(Condition::Exists).into(),
        (_, Some(version)) => write.only_if(Condition::VersionIs(Version(version))).into(),
        _ => write,
    };
    if let Some(ttl) = ttl(step) {
        write = write.expires_in(ttl);
    }
    if step["keep_expiry"] == true {
        write = write.keep_expiry();
    }
    if let Some(bound) = step["at_least"].as_i64() {
        write = write.at_least(bound).into();
    }
    if let Some(bound) = step["at_most"].as_i64() {
        write = write.at_most(bound).into();
    }
    let written = if step["blind"] == true { write.blind() } else { write }.await?;
    Ok(json!({
        "applied": written.applied(),
        "version": written.version().map(|version| version.0),
        "existed": matches!(written.outcome, WriteOutcome::Applied { existed: true, .. }),
        "siblings": written.siblings(),
        "counter": written.counter(),
        "expires": written.expires_at_ms > 0,
        "expires_at_ms": written.expires_at_ms,
        "mode": written.receipt.mode.to_string(),
        "copies": written.receipt.acknowledged_by.len(),
    }))
}

async fn write_many(keyspace: &Keyspace, step: &Value) -> Result<Value, Error> {
    let puts = step["values"].as_object().into_iter().flatten().map(|(key, value)| {
        WriteOp::new(key.clone(), Mutation::Put { value: padded(value.as_str().unwrap(), step), ttl: ttl(step) })
    });
    let deletes =
        list(&step["keys"]).iter().map(|key| WriteOp::new(key.as_str().unwrap().to_owned(), Mutation::Delete));
    let batch = keyspace.batch_write(puts.chain(deletes));
    if step["keep_expiry"] == true { batch.keep_expiry() } else { batch }.await?;
    Ok(json!({}))
}

/// Fills a value with dots up to the step's `size`.
fn padded(value: &str, step: &Value) -> Bytes {
    let size = step["size"].as_u64().map_or(value.len(), |size| size as usize);
    (value.to_owned() + &".".repeat(size - value.len())).into()
}

/// Checks that a value is whole, and returns it without its padding.
fn unpadded(value: &[u8], step: &Value) -> String {
    let text = utf8(value.split(|byte| step["size"].is_u64() && *byte == b'.').next().unwrap());
    assert!(padded(&text, step) == value, "the value '{text}' has {} bytes, or another padding", value.len());
    text
}

async fn scan(mut scan: Scan, step: &Value) -> Result<Value, Error> {
    if let Some(limit) = step["limit"].as_u64() {
        scan = scan.limit(limit);
    }
    if step["reverse"] == true {
        scan = scan.reverse();
    }
    if let Some(key) = step["after"].as_str() {
        scan = scan.after_key(key);
    }
    if step["keys_only"] == true {
        scan = scan.keys_only();
    }
    if step["allow_torn"] == true {
        scan = scan.allow_torn();
    }
    let pages: Vec<_> = scan.pages().try_collect().await?;
    let is_whole = pages.iter().flat_map(|page| &page.receipts).all(|receipt| receipt.is_whole);
    let found = pages.into_iter().flat_map(|page| page.rows).map(|row| (row.key, row.value.value));
    let mut result = rows(&Vec::from_iter(found));
    result["whole"] = is_whole.into();
    Ok(result)
}

fn rows(rows: &[(Bytes, Bytes)]) -> Value {
    let (keys, values): (Vec<_>, Vec<_>) = rows.iter().map(|(key, value)| (utf8(key), utf8(value))).unzip();
    json!({"keys": keys, "values": values})
}

fn outcome(result: Result<Value, Error>) -> Value {
    result.unwrap_or_else(|error| {
        json!({"error": error.code(), "nothing_applied": error.nothing_applied(), "message": error.to_string()})
    })
}

/// Whether a result has all fields that the step expects, and no unexpected error.
fn matches(result: &Value, step: &Value) -> bool {
    let field_matches = |(name, expected): (&String, &Value)| match expected["above"].as_u64() {
        Some(bound) => result[name].as_u64().is_some_and(|found| found > bound),
        None => result.get(name) == Some(expected),
    };
    result["error"] == step["expect"]["error"] && step["expect"].as_object().into_iter().flatten().all(field_matches)
}

fn sorted(siblings: &[Sibling], added: Option<&str>) -> Vec<String> {
    let mut values: Vec<_> = siblings.iter().map(|one| utf8(&one.value)).chain(added.map(str::to_owned)).collect();
    values.sort();
    values
}

fn range(step: &Value) -> Range {
    let mut range = step["prefix"].as_str().map_or_else(Range::all, Range::prefix);
    if let Some(start) = step["start"].as_str() {
        range = range.starting_at(start);
    }
    if let Some(end) = step["end"].as_str() {
        range = range.ending_before(end);
    }
    range
}

fn keyspace_of(step: &Value) -> &str {
    step["in"].as_str().unwrap_or("main")
}

fn ttl(step: &Value) -> Option<Duration> {
    step["ttl_ms"].as_u64().map(Duration::from_millis)
}

fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn texts(value: &Value) -> impl Iterator<Item = &str> {
    list(value).iter().map(|item| item.as_str().unwrap())
}

fn utf8(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
