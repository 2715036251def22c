//! The table of waits: each mode beside each sick part, at three distances.
//!
//! The application, its first router, the primaries and etcd are in zone a. The sick backup is in zone b.

use super::limits::{Ailment, Victim, limits, tolerated};
use super::{Application, Waits};
use crate::parallel;
use crate::site::{MODES, Part, Site, Zone, listing_routers, ms};
use fulcrum_api::task;
use fulcrum_lab::fault::Fault;
use fulcrum_types::Mode;
use std::time::Duration;
use strum::IntoEnumIterator;
use tokio::time::sleep;

/// One run, with a keyspace of each mode.
#[derive(Clone, Copy)]
struct Row {
    victim: Victim,
    ailment: Ailment,
    round_trip: Duration,
}

impl Row {
    fn name(self) -> String {
        format!("{} {}, {} ms", self.ailment, self.victim, self.round_trip.as_millis())
    }

    /// Each fault outlasts a node's lease in etcd.
    fn duration(self) -> Duration {
        ms(if self.ailment == Ailment::Flapping { 40_000 } else { 12_000 })
    }

    async fn measure(self) -> [Waits; 5] {
        let mut site = Site::start(self.round_trip).await;
        task::join_all(MODES.map(|mode| site.create_in_zone_a(mode.name(), mode, 1))).await;
        let applications = MODES.map(|mode| Application::start(listing_routers(Zone::A), mode.name()));
        sleep(ms(fastrand::u64(3_000..4_000))).await;
        let _warm_up = applications.each_ref().map(Application::take_waits);

        let part = match self.victim {
            Victim::Primary => Part::Node(Zone::A),
            Victim::Backup => Part::Node(Zone::B),
            Victim::Router => Part::Router(Zone::A),
            Victim::Etcd => Part::Etcd,
        };
        let end = sleep(self.duration());
        match self.ailment {
            Ailment::Dead => site.begin(Fault::Kill, part).await,
            Ailment::Frozen => site.begin(Fault::Pause, part).await,
            Ailment::Slow => site.begin(Fault::SlowCpu, part).await,
            Ailment::Flapping => site.flap(Fault::ISOLATE, part, self.duration()).await,
        }
        end.await;
        applications.each_ref().map(Application::take_waits)
    }

    /// Returns the text of a cell, and whether it is within its limits.
    fn judge(self, mode: Mode, waits: &Waits) -> (String, bool) {
        let limits = limits(mode, self.victim, self.ailment, self.round_trip);
        let without_service = waits.without_service(tolerated(self.round_trip));
        let percent = |time: Duration| 100.0 * time.div_duration_f64(self.duration());
        let text = format!(
            "{:.2}/{:.2} s, {:.0}/{:.0} %",
            waits.longest().as_secs_f64(),
            limits.longest.as_secs_f64(),
            percent(without_service),
            percent(limits.without_service),
        );
        (text, waits.longest() <= limits.longest && without_service <= limits.without_service)
    }
}

/// Prints the rows in Markdown, and fails if a cell misses a limit.
fn check(rows: &[Row]) {
    let measured = parallel::map(rows.iter(), |row| fulcrum_sim_hosts::run_test(|| row.measure()));
    let mut failures = Vec::new();

    println!("\nLongest wait, and time without service, as measured/limit. Bold cells miss a limit.\n");
    println!("| fault, round trip | {} |\n|{}", MODES.map(Mode::name).join(" | "), " --- |".repeat(6));
    for (row, waits) in rows.iter().zip(measured) {
        let mut cells = Vec::new();
        for (mode, waits) in MODES.into_iter().zip(waits) {
            let (text, passes) = row.judge(mode, &waits);
            cells.push(if passes { text } else { format!("**{text}**") });
            if !passes {
                failures.push(format!("{}: {mode}", row.name()));
            }
        }
        println!("| {} | {} |", row.name(), cells.join(" | "));
    }
    assert!(failures.is_empty(), "these cells miss their limits:\n{}", failures.join("\n"));
}

#[test]
#[ignore = "slow"]
fn a_dead_primary_costs_its_documented_failover() {
    check(&[Row { victim: Victim::Primary, ailment: Ailment::Dead, round_trip: ms(80) }]);
}

#[test]
#[ignore = "slow"]
fn requests_stop_waiting_for_a_flapping_router_or_near_replica() {
    check(&[Victim::Router, Victim::Primary].map(|victim| Row {
        victim,
        ailment: Ailment::Flapping,
        round_trip: ms(150),
    }));
}

/// `ONLY="frozen backup"` selects the rows whose names contain that text.
#[test]
#[ignore = "long search"]
fn long_search_of_all_waits() {
    let only = std::env::var("ONLY").unwrap_or_default();
    let mut rows = Vec::new();
    for victim in Victim::iter() {
        for ailment in Ailment::iter() {
            rows.extend([0, 80, 150].map(|round_trip| Row { victim, ailment, round_trip: ms(round_trip) }));
        }
    }
    rows.retain(|row| row.name().contains(&only));
    assert!(!rows.is_empty(), "no row has that name");
    check(&rows);
}
