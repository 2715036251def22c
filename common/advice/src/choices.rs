//! Lists the choices of a keyspace, predicts each from the models of its groups, and ranks them.

use crate::faults::{CutOff, Writes};
use crate::latency::GroupModel;
use crate::observations::{ByZone, Clients, Demand, Observations, Request, UsedFeature, median};
use crate::table::MODES;
use fulcrum_cluster::{Keyspace, KeyspaceOptions, KeyspaceSpec, OptionsError};
use fulcrum_types::{Fsync, Mode};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Fewer requests do not show the mix of the traffic.
const REQUESTS_MIN: u64 = 100;
/// A choice is faster only if it saves this share of the latency, and this time. Smaller gains are noise.
const GAIN_MIN: f64 = 0.05;
const GAIN_MIN_MS: f64 = 1.0;
/// The advice warns if a measured median differs from its prediction by this share, and by this time.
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
    /// The indices of the choices that are faster than the present one and keep its guarantees, fastest first.
    pub faster: Vec<usize>,
    /// The latency target.
    pub within_ms: Option<f64>,
    /// The indices of the strongest choices that meet the target, fastest first.
    pub within: Vec<usize>,
}

/// The prediction for one mode and one primary zone. The effect of a fault is the worst one of any group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Choice {
    /// The mode.
    pub mode: Mode,
    /// The option `primary_zone`. Without it, the primaries stay where they are.
    pub primary_zone: Option<String>,
    /// Whether the keyspace has these options now.
    pub is_present: bool,
    /// The median latency of each request that the mode offers, by the zone of the client.
    pub latency_ms: ByZone<BTreeMap<Request, f64>>,
    /// The mean of these medians, weighted by the traffic.
    pub mean_ms: f64,
    /// The highest median of a request that clients send.
    pub slowest_ms: f64,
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
    /// The features in use that the mode lacks.
    pub lacks: Vec<UsedFeature>,
    /// The command that makes this choice. `None` for the present one, and for one that needs a new keyspace.
    pub command: Option<String>,
}

impl Advice {
    /// The choice that the keyspace has now. `None` if there is an obstacle.
    #[must_use]
    pub fn present(&self) -> Option<&Choice> {
        self.choices.iter().find(|choice| choice.is_present)
    }

    /// Returns the choice with these options. `leaderless` has one choice for all zones.
    #[must_use]
    pub fn choice(&self, mode: Mode, primary_zone: Option<&str>) -> Option<&Choice> {
        let zone = if mode.is_ordered() { primary_zone } else { None };
        self.choices.iter().find(|choice| choice.mode == mode && choice.primary_zone.as_deref() == zone)
    }

    /// Describes a measurement of the present choice that contradicts the model.
    fn misprediction(&self) -> Option<String> {
        for (zone, times) in &self.present()?.latency_ms {
            for (request, predicted) in times {
                if let Some(measured) = self.traffic[zone].get(request).and_then(|demand| demand.measured_ms)
                    && (measured - predicted).abs() > ERROR_MAX_MS.max(ERROR_MAX * predicted)
                {
                    return Some(format!(
                        "The predictions are uncertain: {request}s from {zone} take {measured:.0} ms instead of \
                         {predicted:.0}. The model ignores overload, faults and large requests."
                    ));
                }
            }
        }
        None
    }

    /// The indices of the wanted choices, fastest first.
    fn ranked(&self, is_wanted: impl Fn(&Choice) -> bool) -> Vec<usize> {
        let mut indices: Vec<_> = (0..self.choices.len()).filter(|index| is_wanted(&self.choices[*index])).collect();
        indices.sort_by(|one, other| self.choices[*one].mean_ms.total_cmp(&self.choices[*other].mean_ms));
        indices
    }
}

impl Choice {
    fn improves_on(&self, present: &Self) -> bool {
        let fatal_zones = |choice: &Self| choice.cut_off.values().filter(|cut| cut.outside == Writes::Stop).count();
        self.command.is_some()
            && present.mean_ms - self.mean_ms >= GAIN_MIN_MS.max(GAIN_MIN * present.mean_ms)
            && self.strength() >= present.strength()
            && self.disks_min >= present.disks_min
            && self.without_etcd <= present.without_etcd
            && fatal_zones(self) <= fatal_zones(present)
    }

    /// Orders the guarantees. `async` and `leaderless` give up different ones, so both rank lowest.
    fn strength(&self) -> Option<(bool, u32)> {
        self.mode.is_strict().then_some((!self.loses_writes_with_zone, self.disks_min))
    }
}

/// Predicts each mode and each primary zone of a keyspace. `within_ms` is a target for the median of every request.
#[must_use]
pub fn advise(keyspace: &Keyspace, observed: &Observations, within_ms: Option<f64>) -> Advice {
    let mut advice = Advice { within_ms, obstacle: obstacle(keyspace, observed), ..measurements(keyspace, observed) };
    if advice.obstacle.is_some() {
        return advice;
    }

    for mode in MODES {
        match options_in(keyspace, mode) {
            Ok(options) => advice.choices.extend(choices_of(keyspace, observed, &options)),
            Err(error) => advice.warnings.push(format!("The keyspace cannot use {mode} ({error}).")),
        }
    }

    advice.warnings.extend(advice.misprediction());
    advice.faster = advice.ranked(|choice| advice.present().is_some_and(|present| choice.improves_on(present)));
    let meets_target = |choice: &Choice| within_ms.is_some_and(|target| choice.slowest_ms <= target);
    let strongest = advice.choices.iter().filter(|choice| meets_target(choice)).map(Choice::strength).max();
    advice.within = advice.ranked(|choice| meets_target(choice) && Some(choice.strength()) == strongest);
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
    let with_replicas = observed.layouts.keys().flat_map(|layout| &layout.0);
    let zones: BTreeSet<_> = with_replicas.chain(observed.disks.keys()).chain(&keyspace.options.primary_zone).collect();
    if zones.len() < 2 {
        return Some("All nodes are in one zone, so no distance separates the modes. Choose by guarantees.".to_owned());
    }
    if zones.iter().any(|zone| zone.is_empty()) {
        return Some("A node of the keyspace has no zone. Start every shard-node with --zone.".to_owned());
    }
    if keyspace.alteration.becoming.is_some() {
        return Some("The keyspace is changing its options. Ask again when the change is complete.".to_owned());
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
        let options = KeyspaceOptions { groups, ..KeyspaceOptions::of(mode, replication_factor) };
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
        zones.extend(observed.disks.keys().cloned().map(Some));
    }

    let mut choices = Vec::new();
    for primary_zone in zones {
        let keeps_zone = primary_zone == options.primary_zone;
        let options = &KeyspaceOptions { primary_zone, ..options.clone() };
        let mut groups = Vec::new();
        for (layout, count) in observed.layouts.iter().filter(|(layout, _)| !layout.0.is_empty()) {
            let layout = layout.with_primary_in(options.primary_zone.as_deref());
            groups.push(GroupModel { observed, options, layout, weight: f64::from(*count) });
        }

        // A zone with slow disks would hand its primaries over again.
        if keeps_zone || groups.iter().all(|group| group.primary() == 0) {
            choices.push(predict(keyspace, observed, options, &groups));
        }
    }
    choices
}

fn predict(keyspace: &Keyspace, observed: &Observations, options: &KeyspaceOptions, groups: &[GroupModel]) -> Choice {
    let mode = options.mode;
    let latency = |clients: &Clients, request| {
        median(groups.iter().map(|group| (group.latency(clients, request), group.weight))).unwrap_or(0.0)
    };
    let is_offered = |request: &Request| *request != Request::Linearizable || mode.is_strict();

    let mut latency_ms = ByZone::new();
    let mut sent = Vec::new();
    for (zone, clients) in &observed.clients {
        let offered = Request::ALL.into_iter().filter(is_offered);
        let times: BTreeMap<_, _> = offered.map(|request| (request, latency(clients, request))).collect();
        // `session` replaces `linearizable` as the default level.
        let time = |request| *times.get(request).unwrap_or(&times[&Request::Session]);
        sent.extend(clients.demand.iter().map(|(request, demand)| (time(request), demand.per_second)));
        latency_ms.insert(zone.clone(), times);
    }

    let total_rate: f64 = sent.iter().map(|(_, rate)| rate).sum();
    let cut_off = |zone| groups.iter().map(|group| group.cut_off(zone)).fold(CutOff::default(), CutOff::worst);
    let features: BTreeSet<_> = observed.clients.values().flat_map(|clients| &clients.features).copied().collect();
    Choice {
        mode,
        primary_zone: options.primary_zone.clone(),
        is_present: *options == keyspace.options,
        latency_ms,
        mean_ms: sent.iter().map(|(ms, rate)| ms * rate / total_rate).sum(),
        slowest_ms: sent.iter().map(|(ms, _)| *ms).fold(0.0, f64::max),
        visibility_ms: visibility(observed, groups),
        disks: groups.iter().map(GroupModel::copies).min().unwrap_or(0),
        disks_min: if mode.is_strict() { options.min_in_sync } else { options.write_quorum.max(1) },
        cut_off: observed.disks.keys().map(|zone| (zone.clone(), cut_off(zone.as_str()))).collect(),
        without_etcd: groups.iter().map(GroupModel::without_etcd).max().unwrap_or_default(),
        loses_writes_with_zone: groups.iter().any(GroupModel::depends_on_one_zone),
        loses_writes_with_power: options.fsync != Fsync::Always,
        lacks: features.into_iter().filter(|feature| !feature.exists_in(mode)).collect(),
        command: command(keyspace, options),
    }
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

    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    let zone = match &options.primary_zone {
        None => String::new(),
        Some(zone) if zone.chars().all(is_plain) => format!(" --primary-zone {zone}"),
        Some(zone) => format!(" --primary-zone '{}'", zone.replace('\'', r"'\''")),
    };
    Some(format!("fulcrum keyspace alter {} --mode {}{zone}", keyspace.name, options.mode))
}
