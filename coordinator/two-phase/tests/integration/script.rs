//! The commands of golden scripts.
//!
//! | command | effect |
//! | --- | --- |
//! | `groups N [max_age=MS] [open=N]` | N groups and coordinator `a`; options: maximum transaction age, load limit |
//! | `coordinator b` | starts another coordinator |
//! | `commit A R T ITEM... [deadline=MS] [as=T]` | request R: commits T at A; `as` names the first attempt |
//! | `read A R T g1.x ... [consistent] [deadline=MS]` | request R: reads keys, or prefixes such as `g1.p*` |
//! | `lookup A R T g1 ... [settle] [deadline=MS]` | request R: looks up T; `settle` aborts it unless decided |
//! | `cancel A R` | the client of request R stops waiting |
//! | `deliver A g1` | g1 executes the oldest call of A, and the response arrives |
//! | `apply A g1`, `pass A g1` | g1 executes the call; its response arrives |
//! | `again A g1` | g1 executes the call a second time, and the first response counts |
//! | `overtake A g1` | the newest call of A to g1 overtakes all others |
//! | `lose A g1`, `loseanswer A g1` | the call is lost; its response is lost |
//! | `refuse A g1 CODE [T]` | the call fails with an error and has no effect |
//! | `crash A`, `start A` | a coordinator crashes; it restarts without state |
//! | `crash A after N` | a coordinator crashes after N more effects |
//! | `down g1`, `up g1` | a group loses its primary; it has a primary again |
//! | `ahead g1 MS` | a group's replicated time runs ahead |
//! | `settle` | all calls and responses arrive, until none is in flight |
//! | `run MS [silently]` | time passes, and all calls and responses arrive |
//! | `stand MS` | time passes, and nothing arrives |
//! | `records`, `flights`, `status A`, `value g1.x` | print records, calls in flight, a coordinator's status, a value |
//!
//! With the word `by_slot`, a commit or lookup names its home slot, as it must wherever groups can split.
//!
//! An `ITEM` of a commit is one of these:
//! - a write: `g1.x=v`, or `g1.x+1` for an increment of a value that is not a counter
//! - a condition: `g1.x?absent`, `g1.x?exists`, `g1.x?v@3` (version) or `g1.x?=v` (value)
//! - an earlier read: `g1.x@3` (version 3) or `g1.x@0` (the key was absent)
//! - an earlier range read: `g1.p*@3` (the versions of the keys with prefix `p` add up to 3)

use crate::world::group::{Record, place};
use crate::world::{Source, World, show};
use bytes::Bytes;
use fulcrum_test_support::golden;
use fulcrum_two_phase::{Coordinate, Input, Plan, PlannedPart, PlannedRead, RequestId};
use fulcrum_types::{
    AbortCause, Condition, Fingerprint, KeyCondition, KeyRange, KeyWrite, MapVersion, Mutation, Part, Priority,
    RangeCheck, RangeQuery, ReadCheck, RequestError, Slot, TransactionId, Version,
};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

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

fn home_slot(words: &[&str]) -> Option<Slot> {
    words.contains(&"by_slot").then_some(Slot(7))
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
            let mut world = World::new(plain(rest.first())?, max_age);
            if let Some(most) = option(rest, "open") {
                world.options.open_max = usize::try_from(plain(Some(&most))?).unwrap_or_default();
            }
            self.world = Some(world);
            self.world()?.start('a');
            return Ok(Vec::new());
        }
        if let Some(lines) = self.look(verb, rest)? {
            return Ok(lines);
        }
        if !self.request(verb, rest)? && !self.carry(verb, rest)? && !self.disturb(verb, rest)? {
            return Err("unknown command".into());
        }
        let silently = rest.last() == Some(&"silently");
        let world = self.world()?;
        let mut lines = std::mem::take(&mut world.trace);
        lines.retain(|line| !silently || line.starts_with("BROKEN"));
        let groups = world.groups.values_mut();
        lines.extend(groups.flat_map(|group| group.history.broken.drain(..)).map(|b| format!("BROKEN: {b}")));
        Ok(lines)
    }
}

impl Script {
    fn world(&mut self) -> Result<&mut World, String> {
        self.world.as_mut().ok_or_else(|| "a script must start with `groups`".into())
    }

    /// Returns the id of a transaction. A transaction begins when a script first names it.
    fn id(&mut self, word: Option<&&str>) -> Result<TransactionId, String> {
        let number = number('t', word)?;
        let begun_at_ms = self.world()?.now_ms;
        let id = TransactionId::new(begun_at_ms, 1, number);
        Ok(*self.ids.entry(number).or_insert(id))
    }

    /// Commands that send client requests.
    fn request(&mut self, verb: &str, rest: &[&str]) -> Result<bool, String> {
        let asks = ["commit", "read", "lookup", "cancel"];
        if !asks.contains(&verb) {
            return Ok(false);
        }
        let core = name(rest.first())?;
        let request = RequestId(number('r', rest.get(1))?);
        let input = match verb {
            "cancel" => Input::Cancelled { request },
            "commit" => {
                let plan = self.plan(rest)?;
                let deadline = self.world()?.deadline(deadline(rest)?);
                Input::Commit { request, plan, deadline }
            }
            "read" => {
                let id = self.id(rest.get(2))?;
                let deadline = self.world()?.deadline(deadline(rest)?);
                Input::Read { request, id, parts: reads(rest)?, consistent: rest.contains(&"consistent"), deadline }
            }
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
        for word in words.iter().skip(3).filter(|word| word.starts_with('g')) {
            let group = item(word, &mut parts)?;
            first.get_or_insert(group);
            if word.contains('=') && !word.contains('?') {
                written.get_or_insert(group);
            }
        }
        let mut hash = DefaultHasher::new();
        format!("{parts:?}").hash(&mut hash);
        let planned = parts.into_iter().map(|(group, part)| PlannedPart {
            participant: place(group),
            seen: None,
            part,
            is_limited: false,
        });
        Ok(Plan {
            id,
            priority: Priority(priority),
            fingerprint: Fingerprint(hash.finish().into()),
            home: place(written.or(first).ok_or("the transaction is empty")?),
            home_slot: home_slot(words),
            parts: planned.collect(),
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
                let same = |flight: &crate::world::Flight| flight.from == first.from && flight.to == first.to;
                let newest = world.flights.iter().rposition(same).ok_or("no such call is in flight")?;
                let overtaking = world.flights.remove(newest);
                world.flights.insert(oldest, overtaking);
            }
            "deliver" | "apply" | "pass" | "again" | "lose" | "loseanswer" | "refuse" => {
                let error = if verb == "refuse" { Some(self.request_error(rest)?) } else { None };
                let answered = matches!(verb, "pass" | "again" | "loseanswer");
                let at = self.flight(rest, answered)?;
                let world = self.world()?;
                let flight = world.flights.get_mut(at).ok_or("no such call is in flight")?;
                match verb {
                    "apply" => world.apply(at),
                    "pass" => world.pass(at),
                    "deliver" => world.deliver(at),
                    "again" => {
                        let first = flight.clone();
                        world.apply(at);
                        if let Some(flight) = world.flights.get_mut(at) {
                            *flight = first;
                        }
                    }
                    "refuse" => {
                        flight.answer = error.map(Err);
                        world.pass(at);
                    }
                    _ => {
                        flight.answer = None;
                        world.pass(at);
                    }
                }
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn flight(&mut self, words: &[&str], answered: bool) -> Result<usize, String> {
        let from = words.first().ok_or("missing argument: the sender of the call")?.to_string();
        let to = number('g', words.get(1))?;
        let fits = |flight: &crate::world::Flight| {
            let source = show::source(flight.from);
            source == from && flight.to == to && flight.answer.is_some() == answered
        };
        let at = self.world()?.flights.iter().position(fits);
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
        let world = self.world()?;
        Ok(Some(match verb {
            "records" => records(world),
            "flights" => {
                let line = |flight: &crate::world::Flight| {
                    let from = match flight.from {
                        Source::Core(name, incarnation) => format!("{name} (incarnation {incarnation})"),
                        Source::Group(number, _) => show::group(number),
                    };
                    format!("{from} to g{}: {}", flight.to, show::operation(&flight.operation))
                };
                world.flights.iter().map(line).collect()
            }
            "status" => {
                let core = world.cores.get(&name(rest.first())?);
                let status = core.and_then(|core| core.two_phase.as_ref()).map(Coordinate::status);
                vec![format!("{:?}", status.ok_or("the coordinator is not running")?)]
            }
            "value" => {
                let (group, key) =
                    rest.first().and_then(|word| word.split_once('.')).ok_or("missing argument: a key such as g1.x")?;
                let group = world.groups.get(&number('g', Some(&group))?).ok_or("unknown group")?;
                let (version, value) = group.values.get(key.as_bytes()).cloned().unwrap_or_default();
                let value = value.map_or("none".to_owned(), |value| value.escape_ascii().to_string());
                vec![format!("{value}@{}", version.0)]
            }
            _ => return Ok(None),
        }))
    }
}

fn records(world: &World) -> Vec<String> {
    let mut lines = Vec::new();
    for (number, group) in &world.groups {
        for (id, record) in &group.records {
            let what = match record {
                Record::Prepared(held) => format!("prepared@{}", held.version.0),
                Record::Refused(cause) => format!("refused ({})", cause.name()),
                Record::Resolved(_, version) => format!("resolved@{}", version.0),
                Record::Committed { unresolved: true, .. } => "committed, unresolved".into(),
                Record::Committed { .. } => "committed".into(),
                Record::Aborted(cause) => format!("aborted ({})", cause.name()),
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
fn item(word: &str, parts: &mut BTreeMap<u64, Part>) -> Result<u64, String> {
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
    } else if let Some((prefix, sum)) = what.split_once("*@") {
        let (range, digest) = (KeyRange::prefix(prefix.as_bytes()), plain(Some(&sum))?.into());
        part.ranges.push(RangeCheck { range, digest, ..RangeCheck::default() });
    } else if let Some((key, version)) = what.split_once('@') {
        let version = Version(plain(Some(&version))?);
        part.reads.push(ReadCheck { key: bytes(key), version, exists: version > Version(0) });
    } else {
        return Err(format!("'{word}' is not a write, a condition or an earlier read"));
    }
    Ok(group)
}

fn reads(words: &[&str]) -> Result<Vec<PlannedRead>, String> {
    let mut parts: BTreeMap<u64, (Vec<Bytes>, Vec<RangeQuery>)> = BTreeMap::new();
    for word in words.iter().skip(3).filter(|word| word.starts_with('g')) {
        let (group, key) = word.split_once('.').ok_or("a key must look like g1.x")?;
        let (keys, ranges) = parts.entry(number('g', Some(&group))?).or_default();
        match key.strip_suffix('*') {
            Some(prefix) => {
                ranges.push(RangeQuery { range: KeyRange::prefix(prefix.as_bytes()), ..RangeQuery::default() })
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
    });
    Ok(planned.collect())
}
