//! Commands of the golden scripts.
//!
//! | command | effect |
//! | --- | --- |
//! | `cluster MODE N [min=N] [retain/catchup/append=BYTES] [lag=ENTRIES] [waiting=N]` | new group on N empty nodes |
//! | `cluster ... timers=short` | `grace` is 345 ms, `silent_after` 200 ms, and failovers need no pause |
//! | `cluster ... wait=true` | the option `wait_after_restart` |
//! | `run MS`, `jump MS` | time passes in steps of 25 ms, or in one step: ticks, disks, network |
//! | `jump MS lossy` | like `jump`, after each link has lost all messages but its oldest |
//! | `settle` | disks and network finish all work; no time passes |
//! | `steps N` | time passes until N disk writes or changes of the record have completed, or none does for 4 s |
//! | `announce` | the newest commit notices leave; without this command, they are lost |
//! | `tick A` | one tick of one node |
//! | `starve MS REPLICAS` | all nodes learn that they have stalls of MS, and host this many replicas |
//! | `evict A` | the node lacks memory for its log |
//! | `propose NODE TEXT...`, `send NODE TEXT...` | client writes; `send` does not wait for disks and network |
//! | `write TEXT` | like `send`, to every node; the text `step` is a step of a transaction |
//! | `resolve NODE TEXT...` | like `propose`, for commands that resolve in-doubt transactions |
//! | `expire NODE MS` | something expires at replicated time MS |
//! | `read NODE LEVEL` | a client read: `linearizable`, `local`, `eventual`, `session [7@e2]` or `bounded MS` |
//! | `handover NODE [NODE]`, `force NODE`, `leave NODE` | planned hand-over, forced start, node about to stop |
//! | `partition A B`, `isolate A` | messages from A to B are lost; all messages from and to A are lost |
//! | `flap TIMES DOWN UP A...` | repeatedly isolates the nodes for DOWN ms, and heals all for UP ms |
//! | `hold A B`, `release A B` | messages from A to B wait; they are delivered |
//! | `heal` | ends `partition`, `isolate` and `blind` |
//! | `deliver A B [twice]`, `drop A B`, `overtake A B` | delivers or loses the next message; moves the newest first |
//! | `deliver A B through INDEX` | delivers messages of a held link until B has the entry |
//! | `chunk A B` | delivers messages of a held link through the next chunk of a snapshot |
//! | `stall A`, `slow A`, `resume A` | the disk stops, noticed by the node or not; it works again |
//! | `persist A [N]` | the disk completes all writes, or the next N |
//! | `holdapply A`, `apply A` | the state machine stops; it continues |
//! | `crash A`, `start A`, `wipe A`, `reboot A` | loses unsynced data; starts; loses its disk; restarts with clock 0 |
//! | `kill A`, `disconnect A B` | crash, after which no node can connect to A; B cannot connect to A |
//! | `boot A...` | starts those of the nodes that are down |
//! | `copy A`, `revert A [known]` | copies the disk; restores the copy (`known`: the runner notices) |
//! | `revert A lossy` | like `revert`, but the group may lose acknowledged entries if it records them |
//! | `tear A` | crash, after which the recovery reports that it has dropped a torn write |
//! | `metadata up/down/swaps-lost/answers-lost/late`, `blind A` | state of the metadata store; A cannot reach it |
//! | `land [A [N]]` | executes delayed compare-and-swaps: all, those of A, or its Nth from 0 |
//! | `notify [A]` | reports the configuration to all nodes, or to A |
//! | `manual` | only disks work by themselves from now on; checks [`crate::world::guarantees`] after each command |
//! | `swap A`, `timeout A` | after `manual`: executes A's compare-and-swap; delays it, with an unknown outcome |
//! | `answer A` | delivers the next response of the metadata store |
//! | `alter MODE NODE...` | requests a mode; these nodes learn of it now, the others at their next start |
//! | `inform NODE...` | these nodes learn of the requested mode |
//! | `replicas N...` | changes the replicas of the group |
//! | `rate A PPM`, `wall A MS` | clock drift; offset of the wall clock |
//! | `status`, `config`, `log A`, `disk A`, `times A`, `peers A`, `staleness A`, `certificates` | print state |
//! | `serve` | checks that the group acknowledges a write within 12 s |
//! | `recover` | repairs all faults, and checks progress, agreement, losses and certificates |
//!
//! `silently` as the last word of a command hides its output.

use crate::world::{Metadata, Swap, World, show};
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Input, Options, PeerStatus, ReadWanted};
use fulcrum_test_support::golden;
use fulcrum_types::{Epoch, GroupId, Index, LogPosition, Mode, NodeId, ReplicatedTime};
use std::time::Duration;

#[derive(Clone, Default)]
pub struct Script {
    pub world: Option<World>,
}

type Lines = Result<Vec<String>, String>;

fn node(word: Option<&&str>) -> Result<NodeId, String> {
    let word = word.ok_or("a node is missing")?;
    let id = word.trim_start_matches('n').parse().map_err(|_| format!("invalid node '{word}'"))?;
    Ok(NodeId(id))
}

fn number<T: std::str::FromStr>(word: Option<&&str>) -> Result<T, String> {
    let word = word.ok_or("a number is missing")?;
    word.parse().map_err(|_| format!("'{word}' is not a number"))
}

fn level(words: &[&str]) -> Result<ReadWanted, String> {
    Ok(match words {
        ["linearizable"] => ReadWanted::Linearizable,
        ["local"] => ReadWanted::Local,
        ["eventual"] => ReadWanted::Eventual,
        ["session"] => ReadWanted::Session(None),
        ["session", position] => {
            let (index, epoch) = position.split_once("@e").ok_or("invalid position, use a format like 7@e2")?;
            ReadWanted::Session(Some(LogPosition {
                epoch: Epoch(number(Some(&epoch))?),
                index: Index(number(Some(&index))?),
            }))
        }
        ["bounded", ms] => ReadWanted::Bounded(Duration::from_millis(number(Some(ms))?)),
        other => return Err(format!("unknown level {other:?}")),
    })
}

impl golden::Script for Script {
    fn run(&mut self, line: &str) -> Lines {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (verb, rest) = words.split_first().ok_or("the command is missing")?;
        if *verb == "cluster" {
            let mut world = group(rest)?;
            let ids: Vec<_> = world.nodes.keys().copied().collect();
            ids.into_iter().for_each(|id| world.restart(id));
            world.tracing = true;
            self.world = Some(world);
        }
        let world = self.world.as_mut().ok_or("start the script with `cluster`")?;
        let looked = look(world, verb, rest)?;
        if let Some(lines) = looked {
            return Ok(lines);
        }
        if *verb != "cluster" {
            execute(world, line)?;
        }
        if world.is_manual {
            world.checks.broken.extend(world.check_guarantees().err());
        }
        let mut lines = std::mem::take(&mut world.trace);
        if rest.last() == Some(&"silently") {
            lines.clear();
        }
        lines.extend(world.checks.broken.drain(..).map(|b| format!("BROKEN: {b}")));
        Ok(lines)
    }
}

/// Runs a command that changes an existing world.
pub fn execute(world: &mut World, line: &str) -> Result<(), String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let (verb, rest) = words.split_first().ok_or("the command is missing")?;
    if !act(world, verb, rest)? && !act_as_store(world, verb, rest)? && !disturb(world, verb, rest)? {
        return Err("unknown command".into());
    }
    if world.is_manual {
        world.settle();
    }
    Ok(())
}

fn group(words: &[&str]) -> Result<World, String> {
    let mode: Mode = words.first().ok_or("the mode is missing, use sync or async")?.parse()?;
    let mut options = Options::new(GroupId(1), NodeId(1), mode);
    for word in words.iter().skip(2) {
        match word.split_once('=') {
            Some(("min", n)) => options.min_in_sync = number(Some(&n))?,
            Some(("retain", n)) => options.retain_bytes = number(Some(&n))?,
            Some(("catchup", n)) => options.catch_up_bytes = number(Some(&n))?,
            Some(("append", n)) => options.append_bytes = number(Some(&n))?,
            Some(("lag", n)) => options.lag_entries = number(Some(&n))?,
            Some(("waiting", n)) => options.waiting_max = number(Some(&n))?,
            Some(("wait", "true")) => options.wait_after_restart = true,
            Some(("timers", "short")) => shorten_timers(&mut options),
            _ => return Err(format!("unknown option '{word}'")),
        }
    }
    options.validate().map_err(|error| error.to_string())?;
    let nodes = number(words.get(1))?;
    Ok(World::new(options, nodes))
}

/// Lets a removal or a failover happen within a few heartbeats. Promises and leases keep their usual length.
fn shorten_timers(options: &mut Options) {
    options.lease = Duration::from_millis(340);
    options.grace = Duration::from_millis(345);
    options.silent_after = Duration::from_millis(200);
    options.retry_after = Duration::from_millis(100);
    options.failover_pause = Duration::ZERO;
}

/// Runs a script command that acts as a client or operator, advances time, or completes a single message or disk write.
fn act(world: &mut World, verb: &str, rest: &[&str]) -> Result<bool, String> {
    match verb {
        "run" => world.pass(number(rest.first())?),
        "jump" => {
            if rest.get(1) == Some(&"lossy") {
                world.wires.values_mut().for_each(|wire| wire.truncate(1));
            }
            world.jump(number(rest.first())?);
        }
        "manual" => world.is_manual = true,
        "flap" => flap(world, rest)?,
        "settle" => world.settle(),
        "steps" => {
            for _ in 0..number(rest.first())? {
                if !world.run_until_durable_step() {
                    break;
                }
            }
        }
        "serve" | "recover" => {
            let result = if verb == "serve" { world.check_serves() } else { world.check_recovers() };
            world.checks.broken.extend(result.err());
        }
        "announce" => world.send_commit_notices(),
        "tick" => world.tick(node(rest.first())?),
        "starve" => starve(world, rest)?,
        "evict" => world.step(node(rest.first())?, Input::Evict),
        "propose" => {
            world.propose(node(rest.first())?, &rest[1..]);
            world.settle();
        }
        "resolve" => {
            world.propose_as(node(rest.first())?, &rest[1..], true);
            world.settle();
        }
        "expire" => {
            let due = ReplicatedTime(number(rest.get(1))?);
            world.step(node(rest.first())?, Input::ExpiryTick { due });
            world.settle();
        }
        "send" => world.propose(node(rest.first())?, &rest[1..]),
        "write" => world.write(rest.first().ok_or("the text is missing")?),
        "read" => {
            world.read(node(rest.first())?, level(&rest[1..])?);
            world.settle();
        }
        "handover" => {
            let to = if rest.len() > 1 { Some(node(rest.get(1))?) } else { None };
            world.step(node(rest.first())?, Input::HandOver { to });
            world.settle();
        }
        "leave" => {
            world.step(node(rest.first())?, Input::Leave);
            world.settle();
        }
        "force" => {
            world.checks.forced = true;
            let id = node(rest.first())?;
            let checked = world.nodes[&id].status(world.time).map(|s| s.version).unwrap_or_default();
            world.step(id, Input::ForcePromotion { checked });
            world.settle();
        }
        "deliver" => {
            let (from, to) = (node(rest.first())?, node(rest.get(1))?);
            if rest.get(2) == Some(&"twice")
                && let Some(message) = world.wires.get(&(from, to)).and_then(|w| w.front().cloned())
            {
                world.step(to, Input::Receive { from, message });
            }
            if rest.get(2) == Some(&"through") {
                return deliver_through(world, from, to, Index(number(rest.get(3))?)).map(|()| true);
            }
            if !world.deliver(from, to) {
                return Err("the link has no message".into());
            }
        }
        "overtake" => {
            let wire = world.wires.get_mut(&(node(rest.first())?, node(rest.get(1))?));
            let wire = wire.ok_or("the link has no message")?;
            let newest = wire.pop_back().ok_or("the link has no message")?;
            wire.push_front(newest);
        }
        "drop" => {
            let wire = world.wires.get_mut(&(node(rest.first())?, node(rest.get(1))?));
            wire.and_then(std::collections::VecDeque::pop_front).ok_or("the link has no message")?;
        }
        "persist" => {
            let count = rest.get(1).map(|_| number(rest.get(1))).transpose()?;
            world.persist(node(rest.first())?, count.unwrap_or(usize::MAX));
        }
        "chunk" => {
            let link = (node(rest.first())?, node(rest.get(1))?);
            deliver_chunk(world, link)?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}

/// Runs a script command that acts as the metadata store.
fn act_as_store(world: &mut World, verb: &str, rest: &[&str]) -> Result<bool, String> {
    match verb {
        "swap" | "timeout" => {
            if !world.answer_swap(node(rest.first())?, verb == "timeout") {
                return Err("the node has no compare-and-swap in flight".into());
            }
        }
        "answer" => {
            let id = node(rest.first())?;
            let response = world.nodes.get_mut(&id).and_then(|node| node.inbox.pop_front());
            world.step(id, response.ok_or("the node has no response")?);
        }
        "land" => {
            let wanted = rest.first().map(|_| node(rest.first())).transpose()?;
            let nth: Option<usize> = rest.get(1).map(|_| number(rest.get(1))).transpose()?;
            let mut numbers = 0..;
            let is_due =
                |swap: &mut Swap| wanted.is_none_or(|id| id == swap.0) && (nth.is_none() || nth == numbers.next());
            let due: Vec<_> = world.late.extract_if(.., is_due).collect();
            for (_, _, expected, proposal) in due {
                world.execute(expected, proposal);
            }
        }
        "notify" if !rest.is_empty() && rest != ["silently"] => {
            let configuration = world.configuration.clone();
            world.step(node(rest.first())?, Input::Configuration { configuration });
        }
        "notify" => {
            world.notify();
            world.settle();
        }
        "alter" => {
            world.request_mode(rest.first().ok_or("the mode is missing")?.parse()?);
            for word in &rest[1..] {
                world.send_map(node(Some(word))?);
            }
        }
        "inform" => {
            for word in rest {
                world.send_map(node(Some(word))?);
            }
        }
        "replicas" => {
            let nodes: Result<Vec<_>, _> = rest.iter().map(|w| node(Some(w))).collect();
            let revision = world.configuration.store_version().next();
            world.configuration.replicas = nodes?;
            world.configuration = world.configuration.clone().stored_in(revision);
            world.notify();
            world.settle();
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn flap(world: &mut World, words: &[&str]) -> Result<(), String> {
    for _ in 0..number::<u32>(words.first())? {
        for node in words.iter().skip(3).filter(|word| **word != "silently") {
            disturb(world, "isolate", &[node])?;
        }
        world.pass(number(words.get(1))?);
        world.partitioned.clear();
        world.pass(number(words.get(2))?);
    }
    Ok(())
}

fn starve(world: &mut World, words: &[&str]) -> Result<(), String> {
    let length = Duration::from_millis(number(words.first())?);
    let replicas = number(words.get(1))?;
    for id in Vec::from_iter(world.nodes.keys().copied()) {
        world.step(id, Input::Stall { length, replicas });
    }
    Ok(())
}

/// Delivers the messages queued on a held-back link one by one, until the recipient's log reaches index `last`.
fn deliver_through(world: &mut World, from: NodeId, to: NodeId, last: Index) -> Result<(), String> {
    while world.nodes.get(&to).ok_or("unknown node")?.volatile.last() < last {
        if !world.deliver(from, to) {
            return Err(format!("no message on the link has entry {last}"));
        }
        world.settle();
    }
    Ok(())
}

/// Delivers the messages queued on a held-back link, up to and including the next chunk of a snapshot.
fn deliver_chunk(world: &mut World, link: (NodeId, NodeId)) -> Result<(), String> {
    loop {
        let next = world.wires.get(&link).and_then(|wire| wire.front()).ok_or("the link has no chunk")?;
        let is_chunk = matches!(next.body, Body::Snapshot { .. });
        world.deliver(link.0, link.1);
        world.settle();
        if is_chunk {
            return Ok(());
        }
    }
}

/// Runs a script command that injects or repairs a fault.
fn disturb(world: &mut World, verb: &str, rest: &[&str]) -> Result<bool, String> {
    if verb == "heal" {
        world.partitioned.clear();
        world.blind.clear();
        return Ok(true);
    }
    if verb == "metadata" {
        world.metadata = match rest.first() {
            Some(&"up") => Metadata::Up,
            Some(&"down") => Metadata::Down,
            Some(&"swaps-lost") => Metadata::SwapsLost,
            Some(&"answers-lost") => Metadata::AnswersLost,
            Some(&"late") => Metadata::Late,
            other => return Err(format!("unknown state of the metadata store {other:?}")),
        };
        return Ok(true);
    }
    let id = node(rest.first())?;
    let time = world.time;
    match verb {
        "partition" => {
            world.partitioned.insert((id, node(rest.get(1))?));
        }
        "isolate" => {
            let others: Vec<_> = world.nodes.keys().copied().filter(|n| *n != id).collect();
            for other in others {
                world.partitioned.extend([(id, other), (other, id)]);
            }
        }
        "blind" => {
            world.blind.insert(id);
        }
        "hold" => {
            world.held.insert((id, node(rest.get(1))?));
        }
        "release" => {
            world.held.remove(&(id, node(rest.get(1))?));
            world.settle();
        }
        "crash" => world.crash(id),
        "kill" => {
            world.crash(id);
            world.disconnect_all(id);
            world.settle();
        }
        "disconnect" => {
            world.step(node(rest.get(1))?, Input::Disconnected { node: id });
            world.settle();
        }
        "start" => world.restart(id),
        "boot" => {
            for word in rest {
                world.boot(node(Some(word))?);
            }
        }
        "tear" => {
            let tail = world.next_id();
            world.nodes.get_mut(&id).ok_or("unknown node")?.durable.dropped_tail = tail;
            world.crash(id);
        }
        "wipe" => world.wipe(id),
        "copy" => world.copy_disk(id),
        "revert" if rest.get(1) == Some(&"lossy") => {
            world.revert_disk(id, false);
            world.checks.may_lose_by_old_disk = true;
            world.checks.forced = true;
        }
        "revert" => world.revert_disk(id, rest.get(1) == Some(&"known")),
        "reboot" => {
            world.crash(id);
            world.nodes.get_mut(&id).ok_or("unknown node")?.set_clock(time, Some(0), 0);
            world.restart(id);
        }
        _ => {
            let offset: Option<i64> = rest.get(1).map(|_| number(rest.get(1))).transpose()?;
            let node = world.nodes.get_mut(&id).ok_or("unknown node")?;
            match (verb, offset) {
                ("stall", None) => node.stalled = true,
                ("slow", None) => node.slow = true,
                ("resume", None) => (node.stalled, node.slow) = (false, false),
                ("holdapply", None) => node.apply_held = true,
                ("apply", None) => {
                    node.apply_held = false;
                    world.apply(id);
                }
                ("rate", Some(ppm)) => node.set_clock(time, None, ppm),
                ("wall", Some(ms)) => node.wall_offset = ms,
                _ => return Ok(false),
            }
        }
    }
    Ok(true)
}

fn look(world: &World, verb: &str, rest: &[&str]) -> Result<Option<Vec<String>>, String> {
    let statuses = || world.nodes.iter().filter_map(|(id, n)| Some((*id, n.status(world.time)?)));
    Ok(Some(match verb {
        "status" => statuses().map(|(id, s)| show::status(id, &s)).collect(),
        "config" => vec![show::configuration(&world.configuration)],
        "log" => {
            let id = node(rest.first())?;
            let disk = &world.nodes.get(&id).ok_or("unknown node")?.volatile;
            vec![format!("{id} [{}]", show::entries(disk.history_to(Index(u64::MAX))))]
        }
        "disk" => {
            let id = node(rest.first())?;
            let disk = &world.nodes.get(&id).ok_or("unknown node")?.durable;
            let hard = disk.hard.as_ref();
            vec![hard.map_or(format!("{id} disk: empty"), |hard| show::disk(id, hard, &disk.log))]
        }
        "certificates" => {
            let line = |(old, new, known): (Epoch, Epoch, bool)| {
                let extent = if known { "known" } else { "unknown" };
                format!("certificate {old} -> {new}: extent {extent}")
            };
            world.certificates(None).into_iter().map(line).collect()
        }
        "peers" => {
            let id = node(rest.first())?;
            let peers = statuses().filter(|(n, _)| *n == id).flat_map(|(_, s)| s.peers);
            let line = |p: PeerStatus| {
                let set = if p.in_sync { "in-sync" } else { "learner" };
                let line = format!("{id} sees {} {set} matched={} lag={}", p.node, p.matched, p.lag_entries);
                if p.probation.is_zero() { line } else { format!("{line} probation={}ms", p.probation.as_millis()) }
            };
            peers.map(line).collect()
        }
        "staleness" => {
            let id = node(rest.first())?;
            let bound = statuses().find(|(n, _)| *n == id).and_then(|(_, s)| s.staleness);
            vec![match bound {
                Some(bound) => format!("{id} can prove {} ms", bound.as_millis()),
                None => format!("{id} can prove nothing"),
            }]
        }
        "times" => {
            let id = node(rest.first())?;
            let disk = &world.nodes.get(&id).ok_or("unknown node")?.volatile;
            let times = disk.history_to(Index(u64::MAX));
            vec![times.map(|e| e.time.to_string()).collect::<Vec<_>>().join(" ")]
        }
        _ => return Ok(None),
    }))
}
