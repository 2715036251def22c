//! Selects the backend for clusters, and configures it for each scenario.

use crate::args::{BackendKind, LinksChoice, Options};
use crate::backend::process::{self, Links};
use crate::backend::{Ability, Setup, kubernetes};
use crate::scenario::Scenario;
use anyhow::{Context, Result};
use fulcrum_lab::Zone;
use std::path::PathBuf;

const ROUTERS: u64 = 2;

/// A backend with its options.
#[derive(Clone, Debug)]
pub enum Site {
    /// Processes on this machine.
    Process(Links),
    /// Pods of an installed release.
    Kubernetes,
}

impl Site {
    /// Name of the backend, for reports.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Site::Process(links) => format!("{links:?}").to_lowercase(),
            Site::Kubernetes => "kubernetes".to_owned(),
        }
    }

    /// Returns why a scenario cannot run on this backend. Returns `None` if it can.
    #[must_use]
    pub fn refuses(&self, options: &Options, scenario: &Scenario) -> Option<String> {
        if options.zones && options.links == LinksChoice::Namespaces {
            return Some("--zones needs --links proxies or auto".to_owned());
        }
        let offer = match self {
            Site::Process(links) => process::offer(links_for(*links, options, scenario)),
            Site::Kubernetes => kubernetes::offer(options.backend == BackendKind::Kind),
        };
        offer.lacks(scenario.needs)
    }

    /// Returns the configuration of the cluster for a scenario.
    ///
    /// # Errors
    /// A required path was not given.
    pub fn setup(&self, options: &Options, scenario: &Scenario) -> Result<Setup> {
        let small_disks = scenario.needs.contains(&Ability::Fill);
        let path =
            |path: &Option<PathBuf>, what: &str| path.clone().with_context(|| format!("the option {what} is required"));
        Ok(match self {
            Site::Process(links) => Setup::Process(process::Setup {
                links: links_for(*links, options, scenario),
                nodes: options.nodes,
                routers: if options.zones { Zone::ALL.len() as u64 } else { ROUTERS },
                has_zones: options.zones,
                programs: path(&options.programs, "--programs")?,
                etcd: path(&options.etcd, "--etcd")?,
                small_disks,
            }),
            Site::Kubernetes => Setup::Kubernetes(kubernetes::Setup {
                release: kubernetes::Release::new(
                    options.namespace.clone(),
                    options.release_name.clone(),
                    options.on_machine.clone().context("the option --on-machine is required")?,
                ),
                small_disks,
                nodes: options.nodes,
                has_zones: options.zones,
            }),
        })
    }
}

fn links_for(links: Links, options: &Options, scenario: &Scenario) -> Links {
    let has_delays = options.zones || scenario.needs.contains(&Ability::Delay);
    match links {
        Links::Namespaces if has_delays && options.links == LinksChoice::Auto => Links::Proxies,
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::ALL;
    use clap::Parser;

    /// If a backend skips a scenario, its reason must name a fault type that the scenario needs.
    #[test]
    fn every_backend_supports_a_scenario_or_gives_the_reason() {
        let skipped = |site: &Site, flags: &[&str]| -> Vec<&'static str> {
            let options = Options::parse_from([&["x"][..], flags].concat());
            let refused = ALL.iter().filter_map(|scenario| {
                let why = site.refuses(&options, scenario)?;
                let need = scenario.needs.iter().find(|need| why.starts_with(&need.to_string()));
                assert!(need.is_some_and(|need| why.len() > need.to_string().len() + 2), "{}: {why}", scenario.name);
                Some(scenario.name)
            });
            refused.collect()
        };
        let (namespaces, proxies) = (Site::Process(Links::Namespaces), Site::Process(Links::Proxies));
        let machines = ["machine-pause", "machine-restart", "machine-drain", "rollout"];
        let and_machines = |skipped: &[&'static str]| [skipped, &machines].concat();
        assert_eq!(skipped(&namespaces, &[]), machines);
        assert_eq!(skipped(&namespaces, &["--links", "namespaces"]), and_machines(&["slow-links"]));
        assert_eq!(skipped(&namespaces, &["--zones"]), and_machines(&["disk-full"]));
        assert_eq!(skipped(&proxies, &[]), and_machines(&["disk-full"]));
        assert_eq!(skipped(&Site::Kubernetes, &["--backend", "kubernetes"]), ["disk-full"]);
        assert!(skipped(&Site::Kubernetes, &["--backend", "kind", "--zones"]).is_empty());
    }
}
