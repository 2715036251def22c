//! The commands of golden scripts.
//!
//! | command | effect |
//! | --- | --- |
//! | `groups N [max_age=MS] [open=N]` | N groups and coordinator `a`; options: maximum transaction age, load limit |
//! | `groups N eager` | the same, but coordinators retry without a pause, and tick after every input |
//! | `groups N upgraded` | the same in cluster version 2 |
//! | `coordinator b` | starts another coordinator |
//! | `commit A R T ITEM... [deadline=MS] [as=T]` | request R: commits T at A; `as` names the first attempt |
//! | `read A R T g1.x ... [consistent] [deadline=MS]` | request R: reads keys, or prefixes such as `g1.p*` |
//! | `cut R g1.x ...` | request R: the caller `router` makes a cut, and reads keys from it |
//! | `whole R g1.x ...` | request R: the caller R reads keys or a prefix in one round, and fails unless that is whole |
//! | `lookup A R T g1 ... [settle] [deadline=MS]` | request R: looks up T; `settle` aborts it unless decided |
//! | `cancel A R` | the client of request R stops waiting |
//! | `deliver A g1` | g1 executes the oldest call of A, and the response arrives |
//! | `apply A g1`, `pass A g1` | g1 executes the call; its response arrives |
//! | `again A g1` | g1 executes the call a second time, and the first response counts |
//! | `repeat A g1` | like `deliver`, but a duplicate of the call stays in flight |
//! | `overtake A g1` | the newest call of A to g1 overtakes all others |
//! | `lose A g1`, `loseanswer A g1` | the call is lost; its response is lost |
//! | `refuse A g1 CODE [T]` | the call fails with an error and has no effect |
//! | `crash A`, `start A` | a coordinator crashes; it restarts without state |
//! | `crash A after N` | a coordinator crashes after N more effects |
//! | `down g1`, `up g1` | a group loses its primary; it has a primary again |
//! | `failover g1` | a new primary opens the state machine from the store |
//! | `split g1.x` | g1 gives the slot of x to a new group with the next number |
//! | `recover g1 T` | a group finishes T without waiting for its timeout |
//! | `ahead g1 MS` | a group's replicated time runs ahead |
//! | `jump A MS`, `jump g1 MS` | time passes for one coordinator; for one group, which appends an entry |
//! | `settle` | all calls and responses arrive, until none is in flight |
//! | `run MS [silently]` | time passes, and all calls and responses arrive |
//! | `stand MS` | time passes, and nothing arrives |
//! | `records`, `flights`, `status A`, `value g1.x` | print records, calls in flight, a coordinator's status, a value |
//! | `check` | prints `BROKEN` if work remains, or if the responses and values violate a guarantee |
//!
//! With `skip=N`, a command that names a call passes over the N oldest ones.
//!
//! In a read, the same prefix in several groups is one range. `limit=N` and `reverse` apply to each range, and `paged`
//! limits each page to one row.
//!
//! With the word `by_slot`, a commit or lookup names its home slot, as it must wherever groups can split.
//! With the word `parallel`, a commit asks for all votes at once. With `digest`, only its home group gets the list of
//! participants.
//!
//! An `ITEM` of a commit is one of these:
//! - a write: `g1.x=v`, or `g1.x+1` for an increment of a value that is not a counter
//! - a condition: `g1.x?absent`, `g1.x?exists`, `g1.x?v@3` (version) or `g1.x?=v` (value)
//! - an earlier read: `g1.x@3` (version 3) or `g1.x@0` (the key was absent)
//! - an earlier range read: `g1.p*@3` (the keys with prefix `p`, as of the log index 3)

use crate::world::replica::{Response, place, slot};
use crate::world::shared::Shared;
use crate::world::{Flight, Request, Source, World, show};
use bytes::Bytes;
use fulcrum_node::state_machine::TransactionRecord;
use fulcrum_test_support::golden;
use fulcrum_two_phase::{Input, Plan, PlannedPart, PlannedRange, PlannedRead, RequestId, Schedule};
use fulcrum_types::{
    AbortCause, ClusterVersion, Condition, Direction, Fingerprint, KeyCondition, KeyRange, KeyWrite, MapVersion,
    Mutation, Part, Priority, RangeQuery, ReadCheck, RequestError, Slot, SlotSet, TransactionId, Version,
};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

type Lines = Result<Vec<String>, String>;

#[derive(Default)]
pub struct Script {
    world: Option<World>,
    ids: BTreeMap<u64, TransactionId>,
}

fn number(prefix: char, word: Option<&&str>) -> Result<u64, String> {
    let word = word.ok_or_else(|| format!("missing argument: '{prefix}' followed by a number"))?;
    let digits = word.strip_prefix(prefix).ok_or_else(|| format!("'{word}' does not start with '{prefix}'"))?;
    digits.parse().map_err(|_| format!("'{word}' is not a number"))
}

fn plain(word: Option<&&str>) -> Result<u64, String> {
    let word = word.ok_or("missing argument: a number")?;
    word.parse().map_err(|_| format!("'{word}' is not a number"))
}

fn name(word: Option<&&str>) -> Result<char, String> {
    let word = word.and_then(|word| word.chars().next());
    word.ok_or_else(|| "missing argument: the name of a coordinator".into())
}

fn option<'a>(words: &[&'a str], key: &str) -> Option<&'a str> {
    words.iter().find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
}

pub fn group_and_key(word: Option<&&str>) -> Result<(u64, Bytes), String> {
    let (group, key) = word.and_then(|word| word.split_once('.')).ok_or("missing argument: a key such as g1.x")?;
    Ok((number('g', Some(&group))?, Bytes::copy_from_slice(key.as_bytes())))
}

fn home_slot(words: &[&str]) -> Option<Slot> {
    words.contains(&"by_slot").then_some(Slot(7))
}

fn schedule(words: &[&str]) -> Schedule {
    if words.contains(&"digest") {
        return Schedule::HomeLastByDigest;
    }
    if words.contains(&"parallel") { Schedule::Parallel } else { Schedule::HomeLast }
}

fn deadline(words: &[&str]) -> Result<u64, String> {
    option(words, "deadline").map_or(Ok(5_000), |ms| plain(Some(&ms)))
}

impl golden::Script for Script {
    fn run(&mut self, line: &str) -> Lines {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (verb, rest) = words.split_first().ok_or("empty command")?;
        if *verb == "groups" {
            let max_age = option(rest, "max_age").map_or(Ok(30_000), |ms| plain(Some(&ms)))?;
            let version = if rest.contains(&"upgraded") { ClusterVersion::SECOND } else { ClusterVersion::FIRST };
            let mut world = World::new(plain(rest.first())?, max_age, version);
            if let Some(most) = option(rest, "open") {
                world.options.open_max = usize::try_from(plain(Some(&most))?).unwrap_or_default();
            }
            if rest.contains(&"eager") {
                world.is_eager = true;
                world.options.pause = Duration::ZERO;
            }
            self.world = Some(world);
            self.world()?.start('a');
            return Ok(Vec::new());
        }
        if let Some(lines) = self.look(verb, rest)? {
            return Ok(lines);
        }
        if ["commit", "read", "cut", "whole"].contains(verb) {
            let request = self.parse_request(line)?;
            self.world()?.request(request);
        } else if !self.inquire(verb, rest)? && !self.carry(verb, rest)? && !self.disturb(verb, rest)? {
            return Err("unknown command".into());
        }
        let silently = rest.last() == Some(&"silently");
        let world = self.world()?;
        let mut lines = std::mem::take(&mut world.trace);
        lines.retain(|line| !silently || line.starts_with("BROKEN"));
        lines.extend(world.broken.drain(..).map(|broken| format!("BROKEN: {broken}")));
        Ok(lines)
    }
}

impl Script {
    pub fn world(&mut self) -> Result<&mut World, String> {
        self.world.as_mut().ok_or_else(|| "a script must start with `groups`".into())
    }

    /// Returns the id of a transaction. A transaction begins when a script first names it.
    fn id(&mut self, word: Option<&&str>) -> Result<TransactionId, String> {
        let number = number('t', word)?;
        let begun_at_ms = self.world()?.now_ms;
        let id = TransactionId::new(begun_at_ms, 1, number);
        Ok(*self.ids.entry(number).or_insert(id))
    }

    /// Parses a command `commit`, `read`, `cut` or `whole`.
    pub fn parse_request(&mut self, line: &str) -> Result<Request, String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (verb, rest) = words.split_first().ok_or("empty command")?;
        let deadline = self.world()?.deadline(deadline(rest)?);
        let (at, id) = if *verb == "cut" {
            (Source::Router, RequestId(number('r', rest.first())?))
        } else if *verb == "whole" {
            let id = RequestId(number('r', rest.first())?);
            (Source::Reader(id), id)
        } else {
            let name = name(rest.first())?;
            let incarnation = self.world()?.cores.get(&name).ok_or("unknown coordinator")?.incarnation;
            (Source::Core(name, incarnation), RequestId(number('r', rest.get(1))?))
        };

        let input = if *verb == "commit" {
            Input::Commit { request: id, plan: self.plan(rest)?, deadline }
        } else {
            let reader = if *verb == "read" { self.id(rest.get(2))? } else { TransactionId::default() };
            let consistent = rest.contains(&"consistent");
            Input::Read { request: id, id: reader, parts: reads(rest)?, consistent, deadline }
        };
        Ok(Request { id, at, input: Shared::new(input), predecessors: 0 })
    }

    /// Commands that look up a transaction or cancel a request.
    fn inquire(&mut self, verb: &str, rest: &[&str]) -> Result<bool, String> {
        if !["lookup", "cancel"].contains(&verb) {
            return Ok(false);
        }
        let core = name(rest.first())?;
        let request = RequestId(number('r', rest.get(1))?);
        let input = match verb {
            "cancel" => Input::Cancelled { request },
            _ => {
                let id = self.id(rest.get(2))?;
                let deadline = self.world()?.deadline(deadline(rest)?);
                let places = rest.iter().skip(3).filter(|word| word.starts_with('g'));
                let places: Result<Vec<_>, String> = places.map(|word| Ok(place(number('g', Some(word))?))).collect();
                Input::LookUp {
                    request,
                    id,
                    places: places?,
                    home_slot: home_slot(rest),
                    settle: rest.contains(&"settle").then_some(AbortCause::Client),
                    deadline,
                }
            }
        };
        self.world()?.step(core, input);
        Ok(true)
    }

    fn plan(&mut self, words: &[&str]) -> Result<Plan, String> {
        let id = self.id(words.get(2))?;
        let priority = option(words, "as").map_or(Ok(id), |first| self.id(Some(&first)))?;
        let mut parts: BTreeMap<u64, Part> = BTreeMap::new();
        let (mut written, mut first) = (None, None);
        // The fingerprint must not depend on the groups.
        let mut contents = BTreeSet::new();
        for word in words.iter().skip(3).filter(|word| word.starts_with('g')) {
            let group = item(self.world()?, word, &mut parts)?;
            let what = word.split_once('.').map_or(*word, |(_, what)| what);
            let key_slot = slot(what.split(['=', '?', '@', '+']).next().unwrap_or_default().as_bytes());
            contents.insert(what);
            first.get_or_insert((group, key_slot));
            if word.contains('=') && !word.contains('?') {
                written.get_or_insert((group, key_slot));
            }
        }
        let mut hash = DefaultHasher::new();
        contents.hash(&mut hash);
        let (home, key_slot) = written.or(first).ok_or("the transaction is empty")?;
        let planned = parts.into_iter().map(|(group, part)| PlannedPart {
            participant: place(group),
            seen: None,
            part,
            is_limited: false,
            may_be_local: false,
        });
        Ok(Plan {
            id,
            priority: Priority(priority),
            fingerprint: Fingerprint(hash.finish().into()),
            home: place(home),
            home_slot: home_slot(words).and(Some(key_slot)),
            parts: planned.collect(),
            schedule: schedule(words),
        })
    }

    /// Commands that deliver or lose calls and responses.
    fn carry(&mut self, verb: &str, rest: &[&str]) -> Result<bool, String> {
        match verb {
            "settle" => self.world()?.settle(),
            "run" | "stand" => {
                let world = self.world()?;
                for _ in 0..plain(rest.first())? / 25 {
                    world.tick();
                    if verb == "run" {
                        world.settle();
                    }
                }
            }
            "overtake" => {
                let oldest = self.flight(rest, false)?;
                let world = self.world()?;
                let first = world.flights.get(oldest).ok_or("no such call is in flight")?;
                let same = |flight: &Flight| flight.from == first.from && flight.to == first.to;
                let newest = world.flights.iter().rposition(same).ok_or("no such call is in flight")?;
                let overtaking = world.flights.remove(newest);
                world.flights.insert(oldest, overtaking);
            }
            "deliver" | "apply" | "pass" | "again" | "repeat" | "lose" | "loseanswer" | "refuse" => {
                let error = if verb == "refuse" { Some(self.request_error(rest)?) } else { None };
                let answered = matches!(verb, "pass" | "again" | "loseanswer");
                let at = self.flight(rest, answered)?;
                let world = self.world()?;
                match verb {
                    "apply" => world.apply(at),
                    "pass" => world.pass(at),
                    "deliver" => world.deliver(at),
                    "again" => world.apply_again(at),
                    "repeat" => world.repeat(at),
                    "refuse" => {
                        world.flights[at].response = error.map(Response::failed);
                        world.pass(at);
                    }
                    _ => world.lose(at),
                }
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn flight(&mut self, words: &[&str], answered: bool) -> Result<usize, String> {
        let from = words.first().ok_or("missing argument: the sender of the call")?;
        let to = number('g', words.get(1))?;
        let skip = option(words, "skip").map_or(Ok(0), |count| plain(Some(&count)))?;
        let at = calls(self.world()?, from, to, answered).nth(skip as usize);
        at.ok_or_else(|| "no such call is in flight".into())
    }

    fn request_error(&mut self, words: &[&str]) -> Result<RequestError, String> {
        let code = words.get(2).ok_or("missing argument: an error code")?;
        Ok(match *code {
            "LOCKED" => RequestError::Locked { by: self.id(words.get(3))? },
            "SLOT_MOVING" => RequestError::SlotMoving,
            "AWAITS_NODES" => {
                RequestError::AwaitsNodes { group: fulcrum_types::GroupId(1), nodes: vec![fulcrum_types::NodeId(3)] }
            }
            "NOT_READY" => RequestError::NotReady,
            "TRANSACTIONS_PAUSED" => RequestError::TransactionsPaused,
            "NOT_ENOUGH_REPLICAS" => RequestError::NotEnoughReplicas { have: 1, need: 2 },
            "OVERLOADED" => RequestError::Overloaded,
            "OUTCOME_EXPIRED" => RequestError::OutcomeExpired,
            "UNKNOWN" => RequestError::Unknown { reason: "the in-sync set shrank".into() },
            "INVALID" => RequestError::Invalid { reason: "a limit is exceeded".into() },
            "UNKNOWN_KEYSPACE" => RequestError::UnknownKeyspace { keyspace: "2".into() },
            "WRONG_GROUP" => RequestError::WrongGroup { map_version: MapVersion(2) },
            other => return Err(format!("unknown error code '{other}'")),
        })
    }

    /// Commands that inject and end faults.
    fn disturb(&mut self, verb: &str, rest: &[&str]) -> Result<bool, String> {
        match verb {
            "crash" if rest.get(1) == Some(&"after") => self.world()?.effects_left = Some(plain(rest.get(2))? + 1),
            "crash" => self.world()?.crash(name(rest.first())?),
            "start" | "coordinator" => self.world()?.start(name(rest.first())?),
            "failover" => self.world()?.fail_over(number('g', rest.first())?),
            "split" => {
                let (group, key) = group_and_key(rest.first())?;
                self.world()?.split(group, &key);
            }
            "recover" => {
                let id = self.id(rest.get(1))?;
                self.world()?.recover(number('g', rest.first())?, id);
            }
            "jump" => match number('g', rest.first()) {
                Ok(group) => self.world()?.jump_group(group, plain(rest.get(1))?),
                Err(_) => self.world()?.jump_core(name(rest.first())?, plain(rest.get(1))?),
            },
            "down" | "up" | "ahead" => {
                let number = number('g', rest.first())?;
                let group = self.world()?.groups.get_mut(&number).ok_or("unknown group")?;
                if verb == "ahead" {
                    group.ahead_ms = plain(rest.get(1))?;
                } else {
                    group.up = verb == "up";
                }
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn look(&mut self, verb: &str, rest: &[&str]) -> Result<Option<Vec<String>>, String> {
        let ids = self.ids.values().copied().collect();
        let world = self.world()?;
        Ok(Some(match verb {
            "records" => records(world, &ids),
            "check" => Vec::from_iter(world.check().err().map(|broken| format!("BROKEN: {broken}"))),
            "flights" => {
                let line = |flight: &Flight| {
                    let from = match flight.from {
                        Source::Core(name, incarnation) => format!("{name} (incarnation {incarnation})"),
                        other => show::source(other),
                    };
                    format!("{from} to g{}: {}", flight.to, show::operation(&flight.operation))
                };
                world.flights.iter().map(line).collect()
            }
            "status" => {
                let core = world.cores.get(&name(rest.first())?);
                let status = core.and_then(|core| core.two_phase.as_ref()).map(|core| core.status());
                vec![format!("{:?}", status.ok_or("the coordinator is not running")?)]
            }
            "value" => {
                let (group, key) = group_and_key(rest.first())?;
                let seen = world.groups.get(&group).ok_or("unknown group")?.replica.value(&key);
                let value = seen.value.map_or("none".to_owned(), |found| found.value.escape_ascii().to_string());
                vec![format!("{value}@{}", seen.version.0)]
            }
            _ => return Ok(None),
        }))
    }
}

/// Returns the indexes of the calls between a caller and a group, oldest first.
fn calls(world: &World, from: &str, to: u64, answered: bool) -> impl Iterator<Item = usize> {
    (0..world.flights.len()).filter(move |at| {
        let flight = &world.flights[*at];
        show::source(flight.from) == from && flight.to == to && flight.response.is_some() == answered
    })
}

/// Returns the words by which a command names the call at index `at`.
pub fn flight_name(world: &World, at: usize) -> String {
    let Flight { from, to, response, .. } = &world.flights[at];
    let from = show::source(*from);
    match calls(world, &from, *to, response.is_some()).take_while(|older| *older < at).count() {
        0 => format!("{from} g{to}"),
        older => format!("{from} g{to} skip={older}"),
    }
}

fn records(world: &World, ids: &BTreeSet<TransactionId>) -> Vec<String> {
    let mut lines = Vec::new();
    for (number, group) in &world.groups {
        for id in ids {
            let Some(record) = group.replica.record(*id) else { continue };
            let what = match record {
                TransactionRecord::Prepared(held) => format!("prepared@{}", held.version.0),
                TransactionRecord::Refused(cause) => format!("refused ({})", cause.name()),
                TransactionRecord::Committed(commit) if commit.unresolved => "committed, unresolved".into(),
                TransactionRecord::Committed(commit) if commit.other_home.is_some() => {
                    format!("resolved@{}", commit.version.0)
                }
                TransactionRecord::Committed(_) => "committed".into(),
            };
            lines.push(format!("{} has {} {what}", show::group(*number), show::id(*id)));
        }
    }
    if lines.is_empty() {
        lines.push("no records".into());
    }
    lines
}

/// Adds one item of a transaction to its group's part.
fn item(world: &World, word: &str, parts: &mut BTreeMap<u64, Part>) -> Result<u64, String> {
    let (group, what) = word.split_once('.').ok_or("an item must look like g1.x=v")?;
    let group = number('g', Some(&group))?;
    let part = parts.entry(group).or_default();
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    if let Some((key, wanted)) = what.split_once('?') {
        let condition = match wanted {
            "absent" => Condition::Absent,
            "exists" => Condition::Exists,
            other => match (other.strip_prefix("v@"), other.strip_prefix('=')) {
                (Some(version), _) => Condition::VersionIs(Version(plain(Some(&version))?)),
                (_, Some(value)) => Condition::ValueIs(bytes(value)),
                _ => return Err(format!("unknown condition '{other}'")),
            },
        };
        let key = bytes(key);
        part.conditions.push(KeyCondition { key, condition });
    } else if let Some((key, value)) = what.split_once('=') {
        let mutation = Mutation::put(bytes(value));
        let key = bytes(key);
        part.writes.push(KeyWrite { key, mutation });
    } else if let Some(key) = what.strip_suffix("+1") {
        part.writes.push(KeyWrite::new(bytes(key), Mutation::increment(1)));
    } else if let Some((prefix, index)) = what.split_once("*@") {
        let replica = &world.groups.get(&group).ok_or("unknown group")?.replica;
        let check = replica.range_at(plain(Some(&index))? as usize, KeyRange::prefix(prefix.as_bytes()));
        part.ranges.push(check.ok_or("the group has no such log index")?);
    } else if let Some((key, version)) = what.split_once('@') {
        let version = Version(plain(Some(&version))?);
        part.reads.push(ReadCheck { key: bytes(key), version, exists: version > Version(0) });
    } else {
        return Err(format!("'{word}' is not a write, a condition or an earlier read"));
    }
    Ok(group)
}

fn range_query(prefix: &str, words: &[&str]) -> Result<RangeQuery, String> {
    Ok(RangeQuery {
        direction: Direction::reverse_if(words.contains(&"reverse")),
        limit: option(words, "limit").map_or(Ok(u32::MAX.into()), |rows| plain(Some(&rows)))? as u32,
        max_bytes: if words.contains(&"paged") { 1 } else { u32::MAX },
        ..RangeQuery::new(KeyRange::prefix(prefix.as_bytes()), SlotSet::ALL)
    })
}

fn reads(words: &[&str]) -> Result<Vec<PlannedRead>, String> {
    let mut parts: BTreeMap<u64, (Vec<Bytes>, Vec<PlannedRange>)> = BTreeMap::new();
    let mut prefixes = Vec::new();
    for word in words.iter().filter(|word| word.starts_with('g')) {
        let (group, key) = word.split_once('.').ok_or("a key must look like g1.x")?;
        let (keys, ranges) = parts.entry(number('g', Some(&group))?).or_default();
        match key.strip_suffix('*') {
            Some(prefix) => {
                prefixes.push(prefix);
                let number = prefixes.iter().position(|first| *first == prefix).unwrap_or_default();
                ranges.push(PlannedRange { number, query: range_query(prefix, words)? });
            }
            None => keys.push(Bytes::copy_from_slice(key.as_bytes())),
        }
    }
    let planned = parts.into_iter().map(|(group, (keys, ranges))| PlannedRead {
        participant: place(group),
        seen: None,
        keys,
        ranges,
        reservation: None,
        may_be_local: false,
    });
    Ok(planned.collect())
}
