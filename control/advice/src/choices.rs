//! Lists the choices of a keyspace, predicts each from the models of its groups, and ranks them.

use crate::dirty_keys::WriteRates;
use crate::faults::{CutOff, Writes};
use crate::latency::GroupModel;
use crate::near_zones::Move;
use crate::observations::{ByZone, Clients, Demand, Observations, Request, UsedFeature, median};
use crate::paths::KeyspaceModel;
use crate::report::MIRROR_SUITS;
use crate::table::MODES;
use fulcrum_cluster::keyspace::ZoneList;
use fulcrum_cluster::{Keyspace, KeyspaceOptions, KeyspaceSpec, OptionsError};
use fulcrum_types::{Fsync, Mode};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Fewer requests do not show the mix of the traffic.
const REQUESTS_MIN: u64 = 100;
/// A choice is faster only if it saves this share of the latency, and this time. Smaller gains are noise.
const GAIN_MIN: f64 = 0.05;
const GAIN_MIN_MS: f64 = 1.0;
/// The advice recommends nothing if a measured median differs from its prediction by this share, and by this time.
const ERROR_MAX: f64 = 0.3;
const ERROR_MAX_MS: f64 = 5.0;

/// The measurements of a keyspace, and the predictions that follow from them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Advice {
    /// The name of the keyspace.
    pub keyspace: String,
    /// Why there are no choices.
    pub obstacle: Option<String>,
    /// What the advice lacks.
    pub warnings: Vec<String>,
    /// The round trip between each pair of zones, such as `a to b`.
    pub round_trips_ms: BTreeMap<String, f64>,
    /// The median time of an fsync.
    pub fsync_ms: ByZone<f64>,
    /// The requests, by the zone of their router.
    pub traffic: ByZone<BTreeMap<Request, Demand>>,
    /// The median visibility delay, by the zone of the replica.
    pub measured_visibility_ms: ByZone<f64>,
    /// The features in use.
    pub features: BTreeSet<UsedFeature>,
    /// The predictions.
    pub choices: Vec<Choice>,
    /// Whether the model matches the measured present. If not, `faster` and `within` are empty, and a warning says why.
    pub is_reliable: bool,
    /// The indices of the choices that are faster than the present one, fastest first. They keep its guarantees, except
    /// for [`Choice::loses_writes_with_old_disk`] and [`Choice::without_etcd`].
    pub faster: Vec<usize>,
    /// The index of the fastest move to near zones in the present mode, if it is clearly faster.
    pub nearer: Option<usize>,
    /// The latency target.
    pub within_ms: Option<f64>,
    /// The indices of the strongest choices that meet the target, best first.
    pub within: Vec<usize>,
}

/// The prediction for one mode and one primary zone. The effect of a fault is the worst one of any group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Choice {
    /// The mode.
    pub mode: Mode,
    /// The option `primary_zone`. Without it, the primaries stay where they are.
    pub primary_zone: Option<String>,
    /// The change of the option `zones`. Without it, the replicas stay in their zones.
    pub move_to: Option<Move>,
    /// Whether the keyspace has these options now.
    pub is_present: bool,
    /// The median latency of each request that the mode offers, by the zone of the client.
    pub latency_ms: ByZone<BTreeMap<Request, f64>>,
    /// The mean of these medians, weighted by the traffic.
    pub mean_ms: f64,
    /// The highest median of a request that clients send.
    pub slowest_ms: f64,
    /// A router that is clearly faster for commits across groups than their own, by the zone of the clients.
    pub commit_routers: ByZone<CommitRouter>,
    /// The median visibility delay, by the zone of the replica.
    pub visibility_ms: ByZone<f64>,
    /// The number of replicas that a write waits for.
    pub disks: usize,
    /// The number of replicas that have an acknowledged write even during a fault.
    pub disks_min: u32,
    /// The effects of cutting off each zone.
    pub cut_off: ByZone<CutOff>,
    /// The writes after a primary has failed during an outage of the metadata store.
    pub without_etcd: Writes,
    /// Whether the destruction of one zone can lose acknowledged writes.
    pub loses_writes_with_zone: bool,
    /// Whether a power failure in all zones can lose acknowledged writes.
    pub loses_writes_with_power: bool,
    /// Whether a restart of one node on an undetected old copy of its disk can lose acknowledged writes.
    pub loses_writes_with_old_disk: bool,
    /// The features in use that the mode lacks.
    pub lacks: Vec<UsedFeature>,
    /// The command that makes this choice. `None` for the present one, and for one that needs a new keyspace.
    pub command: Option<String>,
}

/// A router near the primaries. A commit across groups crosses the distance to it once, instead of once per round.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CommitRouter {
    /// The zone of the router.
    pub zone: String,
    /// The median latency of such a commit, including the client's round trip to that zone.
    pub ms: f64,
}

impl Advice {
    /// The choice that the keyspace has now. `None` if there is an obstacle.
    #[must_use]
    pub fn present(&self) -> Option<&Choice> {
        self.choices.iter().find(|choice| choice.is_present)
    }

    /// Returns the choice with these options and without a move. `leaderless` has one choice for all zones.
    #[must_use]
    pub fn choice(&self, mode: Mode, primary_zone: Option<&str>) -> Option<&Choice> {
        let zone = if mode.is_ordered() { primary_zone } else { None };
        let mut staying = self.choices.iter().filter(|choice| choice.move_to.is_none());
        staying.find(|choice| choice.mode == mode && choice.primary_zone.as_deref() == zone)
    }

    /// Describes a measurement of the present choice that contradicts the model.
    fn misprediction(&self) -> Option<String> {
        for (zone, times) in &self.present()?.latency_ms {
            for (request, predicted) in times {
                if let Some(measured) = self.traffic[zone].get(request).and_then(|demand| demand.measured_ms)
                    && (measured - predicted).abs() > ERROR_MAX_MS.max(ERROR_MAX * predicted.min(measured))
                {
                    return Some(format!(
                        "The {request}s from {zone} take {measured:.0} ms instead of the predicted {predicted:.0}. The \
                         model ignores overload, faults, lock conflicts and large requests."
                    ));
                }
            }
        }
        None
    }

    /// The indices of the wanted choices, fastest first. The present mode wins a tie.
    fn ranked(&self, present: &Choice, is_wanted: impl Fn(&Choice) -> bool) -> Vec<usize> {
        let mut indices: Vec<_> = (0..self.choices.len()).filter(|index| is_wanted(&self.choices[*index])).collect();
        indices.sort_by_key(|index| (self.choices[*index].mode != present.mode, !self.choices[*index].is_present));
        indices.sort_by(|one, other| self.choices[*one].mean_ms.total_cmp(&self.choices[*other].mean_ms));
        indices
    }

    /// A choice that survives fewer faults counts only if it is clearly faster than all choices without that cost.
    fn faster_than(&self, present: &Choice) -> Vec<usize> {
        let safe =
            self.choices.iter().filter(|choice| choice.improves_on(present) && !choice.survives_less_than(present));
        let safe_ms = safe.map(|choice| choice.mean_ms).fold(present.mean_ms, f64::min);
        self.ranked(present, |choice| {
            choice.improves_on(present) && (!choice.survives_less_than(present) || is_gain(safe_ms, choice.mean_ms))
        })
    }

    fn nearer_than(&self, present: &Choice) -> Option<usize> {
        let is_move = |choice: &Choice| choice.move_to.is_some() && choice.mode == present.mode;
        self.ranked(present, |choice| is_move(choice) && is_gain(present.mean_ms, choice.mean_ms)).first().copied()
    }

    fn strongest_within_target(&self, present: &Choice) -> Vec<usize> {
        let meets_target = |choice: &Choice| self.within_ms.is_some_and(|target| choice.slowest_ms <= target);
        let strongest = self.choices.iter().filter(|choice| meets_target(choice)).map(Choice::strength).max();
        let mut indices = self.ranked(present, |choice| meets_target(choice) && Some(choice.strength()) == strongest);
        indices.sort_by_key(|index| {
            let choice = &self.choices[*index];
            (!choice.is_present, choice.lacks.len(), choice.move_to.is_some(), choice.survives_less_than(present))
        });
        indices
    }
}

fn is_gain(before_ms: f64, after_ms: f64) -> bool {
    before_ms - after_ms >= GAIN_MIN_MS.max(GAIN_MIN * before_ms)
}

impl Choice {
    /// Compares the two faults in which `sync` differs from `raft` and `paxos`: an old disk, and an outage of etcd.
    pub(crate) fn survives_less_than(&self, present: &Self) -> bool {
        self.without_etcd > present.without_etcd
            || (self.loses_writes_with_old_disk && !present.loses_writes_with_old_disk)
    }

    fn improves_on(&self, present: &Self) -> bool {
        self.command.is_some()
            && self.move_to.is_none()
            && is_gain(present.mean_ms, self.mean_ms)
            && self.strength() >= present.strength()
            && self.disks_min >= present.disks_min
            && self.fatal_zones() <= present.fatal_zones()
    }

    /// Number of zones whose loss stops the writes in the other zones.
    pub(crate) fn fatal_zones(&self) -> usize {
        self.cut_off.values().filter(|cut| cut.outside == Writes::Stop).count()
    }

    /// Orders the guarantees. `async` and `leaderless` give up different ones, so both rank lowest.
    fn strength(&self) -> Option<(bool, u32)> {
        self.mode.is_strict().then_some((!self.loses_writes_with_zone, self.disks_min))
    }
}

/// Predicts each mode with each primary zone and each list of near zones. `within_ms` is a target for all medians.
#[must_use]
pub fn advise(keyspace: &Keyspace, observed: &Observations, within_ms: Option<f64>) -> Advice {
    let mut advice = Advice { within_ms, obstacle: obstacle(keyspace, observed), ..measurements(keyspace, observed) };
    if advice.obstacle.is_some() {
        return advice;
    }

    for mode in MODES {
        match options_in(keyspace, mode) {
            Ok(options) => {
                advice.choices.extend(choices_of(keyspace, observed, &options));
                let lists = observed.near_lists().into_iter();
                advice.choices.extend(lists.filter_map(|zones| choice_in(zones, keyspace, observed, &options)));
            }
            Err(error) => advice.warnings.push(format!("The keyspace cannot use {mode} ({error}).")),
        }
    }

    if let Some(misprediction) = advice.misprediction() {
        advice.warnings.insert(0, misprediction);
    } else if let Some(present) = advice.present().cloned() {
        advice.is_reliable = true;
        advice.faster = advice.faster_than(&present);
        advice.nearer = advice.nearer_than(&present);
        advice.within = advice.strongest_within_target(&present);
    }
    advice
}

/// Returns an advice without predictions.
fn measurements(keyspace: &Keyspace, observed: &Observations) -> Advice {
    let mut advice =
        Advice { keyspace: keyspace.name.clone(), warnings: observed.warnings.clone(), ..Advice::default() };
    for (zone, disk) in &observed.disks {
        advice.fsync_ms.insert(zone.clone(), disk.fsync_ms);
        for other in observed.disks.keys().filter(|other| zone < *other) {
            let pair = format!("{zone} to {other}");
            advice.round_trips_ms.extend(observed.round_trip(zone, other).map(|ms| (pair, ms)));
        }

        let delay = |clients: &Clients| Some((*clients.visibility_ms.get(zone)?, clients.per_second(Request::Write)));
        let measured = median(observed.clients.values().filter_map(delay));
        advice.measured_visibility_ms.extend(measured.map(|ms| (zone.clone(), ms)));
    }
    for (zone, clients) in &observed.clients {
        advice.traffic.insert(zone.clone(), clients.demand.clone());
        advice.features.extend(&clients.features);
    }
    advice
}

/// Returns why a prediction would be a guess. Without an obstacle, the model finds every time that it needs.
fn obstacle(keyspace: &Keyspace, observed: &Observations) -> Option<String> {
    let layouts: BTreeSet<_> = observed.layouts.keys().chain(observed.calls().map(|call| &call.layout)).collect();
    let options = observed.other_keyspaces.values().chain([&keyspace.options]);
    let mut zones: BTreeSet<_> = layouts.iter().flat_map(|layout| &layout.0).chain(observed.disks.keys()).collect();
    zones.extend(options.flat_map(|options| &options.primary_zone));
    if zones.len() < 2 {
        let mut text =
            "All nodes are in one zone, so no distance separates the modes. Choose by guarantees.".to_owned();
        if keyspace.options.mode.is_ordered() {
            text += &format!(" Only a mirror saves the round trip of a read. {MIRROR_SUITS}");
        }
        return Some(text);
    }
    if zones.iter().any(|zone| zone.is_empty()) || layouts.iter().any(|layout| layout.0.is_empty()) {
        return Some("A node of the keyspace has no zone. Start every shard-node with --zone.".to_owned());
    }
    if keyspace.alteration.becoming.is_some() {
        return Some("The keyspace is changing its options. Ask again when the change is complete.".to_owned());
    }
    if observed.has_replicas_outside(&keyspace.options.zones) {
        return Some("The keyspace is moving to its zones. Ask again when the move is complete.".to_owned());
    }

    let lacks_round_trip = |zone: &str| {
        zones.iter().any(|other| *other != zone && observed.round_trip(zone, other).is_none())
            || observed.clients.values().any(|clients| !clients.round_trips_ms.contains_key(zone))
    };
    let silent = zones.iter().find(|zone| !observed.disks.contains_key(**zone));
    if let Some(zone) = silent.or_else(|| zones.iter().find(|zone| lacks_round_trip(zone))) {
        return Some(format!("Measurements of zone {zone} are missing. Check `fulcrum status`, and ask again."));
    }

    let demands = observed.clients.values().flat_map(|clients| clients.demand.values());
    let requests = demands.map(|demand| demand.requests).fold(0, u64::saturating_add);
    (requests < REQUESTS_MIN).then(|| {
        format!("There is too little traffic: {requests} of {REQUESTS_MIN} recent requests. Ask again under load.")
    })
}

/// The options after an alter to `mode`. No alter leads to or from `leaderless`, so these are those of a new keyspace.
fn options_in(keyspace: &Keyspace, mode: Mode) -> Result<KeyspaceOptions, OptionsError> {
    let KeyspaceOptions { replication_factor, groups, .. } = keyspace.options;
    if mode == keyspace.options.mode {
        return Ok(keyspace.options.clone());
    }
    if mode.is_ordered() != keyspace.options.mode.is_ordered() {
        let zones = keyspace.options.zones.clone();
        let options = KeyspaceOptions { groups, zones, ..KeyspaceOptions::of(mode, replication_factor) };
        return options.validate().map(|()| options);
    }

    let mut altered = keyspace.clone();
    altered.begin_alter(&KeyspaceSpec { mode: Some(mode.to_string()), ..KeyspaceSpec::default() })?;
    Ok(altered.target().clone())
}

/// Predicts one mode with each primary zone.
fn choices_of(keyspace: &Keyspace, observed: &Observations, options: &KeyspaceOptions) -> Vec<Choice> {
    let mut zones = BTreeSet::from([options.primary_zone.clone()]);
    if options.mode.is_ordered() {
        zones.extend(observed.disks.keys().filter(|zone| options.zones.allows(Some(zone))).cloned().map(Some));
    }

    let mut choices = Vec::new();
    for primary_zone in zones {
        let keeps_zone = primary_zone == options.primary_zone;
        let options = &KeyspaceOptions { primary_zone, ..options.clone() };
        let model = KeyspaceModel { observed, options, moved: None };

        // A zone with slow disks would hand its primaries over again.
        if keeps_zone || model.groups().iter().all(|group| group.primary() == 0) {
            choices.push(predict(keyspace, &model));
        }
    }
    choices
}

/// Predicts one mode after a move to these zones. `None` if they have too few machines.
fn choice_in(
    zones: ZoneList,
    keyspace: &Keyspace,
    observed: &Observations,
    options: &KeyspaceOptions,
) -> Option<Choice> {
    let primary_zone = options.primary_zone.clone().filter(|zone| zones.allows(Some(zone)));
    let options = &KeyspaceOptions { zones: zones.clone(), primary_zone, ..options.clone() };
    let layout = observed.layout_after_move(options)?;
    let choice = predict(keyspace, &KeyspaceModel { observed, options, moved: Some(&layout) });

    let present = KeyspaceModel { observed, options: &keyspace.options, moved: None };
    let is_outage_survived_now = present.groups().iter().all(|group| group.survives_loss_of(&zones));
    Some(Choice { move_to: Some(Move { zones, is_outage_survived_now }), ..choice })
}

fn predict(keyspace: &Keyspace, model: &KeyspaceModel) -> Choice {
    let KeyspaceModel { observed, options, .. } = *model;
    let mode = options.mode;
    let groups = &model.groups();
    let mut latency_ms = ByZone::new();
    let mut commit_routers = ByZone::new();
    let mut sent = Vec::new();
    for (zone, clients) in &observed.clients {
        let write_rates = if mode == Mode::Sync { WriteRates::of(observed, clients) } else { WriteRates::default() };
        let requests: BTreeSet<_> = clients.demand.keys().copied().chain(Request::ALL).collect();
        let time = |request| (request, model.latency(clients, &write_rates, request));
        let mut times: BTreeMap<_, _> = requests.into_iter().map(time).collect();
        sent.extend(clients.demand.iter().map(|(request, demand)| (times[request], demand.per_second)));

        times.retain(|request, _| request.exists_in(mode));
        let router = times.get(&Request::CrossGroupCommit).and_then(|own_ms| commit_router(model, clients, *own_ms));
        commit_routers.extend(router.map(|router| (zone.clone(), router)));
        latency_ms.insert(zone.clone(), times);
    }

    let disks_min = if mode.is_strict() { options.min_in_sync } else { options.write_quorum.max(1) };
    let total_rate: f64 = sent.iter().map(|(_, rate)| rate).sum();
    let cut_off = |zone| groups.iter().map(|group| group.cut_off(zone)).fold(CutOff::default(), CutOff::worst);
    let features: BTreeSet<_> = observed.clients.values().flat_map(|clients| &clients.features).copied().collect();
    Choice {
        mode,
        primary_zone: options.primary_zone.clone(),
        move_to: None,
        is_present: *options == keyspace.options,
        latency_ms,
        mean_ms: sent.iter().map(|(ms, rate)| ms * rate / total_rate).sum(),
        slowest_ms: sent.iter().map(|(ms, _)| *ms).fold(0.0, f64::max),
        commit_routers,
        visibility_ms: visibility(observed, groups),
        disks: groups.iter().map(GroupModel::copies).min().unwrap_or(0),
        disks_min,
        cut_off: observed.disks.keys().map(|zone| (zone.clone(), cut_off(zone.as_str()))).collect(),
        without_etcd: groups.iter().map(GroupModel::without_etcd).max().unwrap_or_default(),
        loses_writes_with_zone: groups.iter().any(GroupModel::depends_on_one_zone),
        loses_writes_with_power: options.fsync != Fsync::Always,
        loses_writes_with_old_disk: disks_min < 2 || !(mode == Mode::Sync || options.wait_after_restart),
        lacks: features.into_iter().filter(|feature| !feature.exists_in(mode)).collect(),
        command: command(keyspace, options),
    }
}

/// The best zone for the router of these clients' commits across groups, if it clearly beats `own_ms`.
fn commit_router(model: &KeyspaceModel, clients: &Clients, own_ms: f64) -> Option<CommitRouter> {
    let zones = || model.observed.disks.keys();
    let mut moved = clients.clone();
    let routers = zones().map(|zone| {
        let round_trip = |other: &String| (other.clone(), model.observed.round_trip(zone, other).unwrap_or(0.0));
        moved.round_trips_ms = zones().map(round_trip).collect();
        let at_router = model.latency(&moved, &WriteRates::default(), Request::CrossGroupCommit);
        CommitRouter { zone: zone.clone(), ms: clients.round_trips_ms[zone] + at_router }
    });
    let best = routers.min_by(|one, other| one.ms.total_cmp(&other.ms))?;
    // A smaller gain can come from the different measurements of routers and nodes.
    is_gain(own_ms, best.ms + ERROR_MAX_MS).then_some(best)
}

/// The median visibility delay of the writes of all clients, by the zone of the replica.
fn visibility(observed: &Observations, groups: &[GroupModel]) -> ByZone<f64> {
    let mut delays: ByZone<Vec<_>> = ByZone::new();
    for clients in observed.clients.values().filter(|clients| clients.per_second(Request::Write) > 0.0) {
        for group in groups {
            let weight = group.weight * clients.per_second(Request::Write);
            for (replica, zone) in group.layout.0.iter().enumerate() {
                delays.entry(zone.clone()).or_default().push((group.visibility(clients, replica), weight));
            }
        }
    }
    delays.into_iter().filter_map(|(zone, delays)| Some((zone, median(delays)?))).collect()
}

fn command(keyspace: &Keyspace, options: &KeyspaceOptions) -> Option<String> {
    if *options == keyspace.options || options.mode.is_ordered() != keyspace.options.mode.is_ordered() {
        return None;
    }

    let mut command = format!("fulcrum keyspace alter {} --mode {}", keyspace.name, options.mode);
    if options.zones != keyspace.options.zones {
        command += &format!(" --zones {}", shell_word(&options.zones.to_string()));
    }
    if options.primary_zone.is_some() || keyspace.options.primary_zone.is_some() {
        command += &format!(" --primary-zone {}", shell_word(options.primary_zone.as_deref().unwrap_or_default()));
    }
    Some(command)
}

fn shell_word(text: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.,".contains(letter);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}
