//! Gives the load generator access to the routers, through `NodePort` Services, which open a port on each machine.
//!
//! Clients use the Service of the release, so kube-proxy chooses a router for each connection. For clients that must
//! stay with one router, the tool creates a second Service. It forwards only to the router on the same machine.

use super::super::Member;
use super::command::Release;
use super::pods::{Pods, only};
use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Name of the second Service.
const SERVICE: &str = "fulcrum-chaos";

/// Returns the addresses of the release's Service, once they accept connections. They are those of the control plane,
/// which has no faults. If the control plane is not among the machines, they are those of all machines.
pub(super) async fn of_service(release: &Release, machines: &BTreeMap<String, String>) -> Result<Vec<String>> {
    let selector = format!("app.kubernetes.io/instance={},app.kubernetes.io/component=router", release.name);
    let services: Value =
        release.get(&format!("namespaces/{}/services?labelSelector={selector}", release.namespace)).await?;
    let port = items(&services).find_map(|service| service["spec"]["ports"][0]["nodePort"].as_u64());
    let port = port.context("the routers have no node port; install the release with router.service.type=NodePort")?;

    let control_plane: Value = release.get("nodes?labelSelector=node-role.kubernetes.io/control-plane").await?;
    let names = items(&control_plane).filter_map(|machine| machine["metadata"]["name"].as_str());
    let mut hosts: Vec<&String> = names.filter_map(|name| machines.get(name)).collect();
    if hosts.is_empty() {
        hosts.extend(machines.values());
    }

    let addresses: Vec<String> = hosts.iter().map(|host| format!("{host}:{port}")).collect();
    for address in &addresses {
        until_open(address).await?;
    }
    Ok(addresses)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list["items"].as_array().into_iter().flatten()
}

/// Creates the second Service, and returns the address at which it reaches only the first router.
pub(super) async fn open_to_first(
    release: &Release,
    machines: &BTreeMap<String, String>,
    pods: &Pods,
) -> Result<String> {
    let machine = only(pods, Member::Router(1))?.machine()?;
    let routers = pods.iter().filter(|(member, _)| matches!(member, Member::Router(_))).flat_map(|(_, pods)| pods);
    if routers.filter(|pod| pod.machine.as_deref() == Some(machine)).count() > 1 {
        bail!(
            "two routers run on {machine}, so that clients cannot select one of them; install the release with router.spread=hard"
        );
    }

    let host = machines.get(machine).with_context(|| format!("unknown machine {machine}"))?;
    let address = format!("{host}:{}", make(release).await?);
    until_open(&address).await?;
    Ok(address)
}

/// Waits until kube-proxy forwards connections at an address.
async fn until_open(address: &str) -> Result<()> {
    let attempts = async {
        while !matches!(timeout(Duration::from_millis(500), TcpStream::connect(address)).await, Ok(Ok(_))) {
            tokio::time::sleep(super::LOOK_EVERY).await;
        }
    };
    let opened = timeout(Duration::from_secs(60), attempts).await;
    opened.with_context(|| format!("no router answers at {address}; this machine needs a route to that address"))
}

/// Creates the second Service and returns its port, which is the same on all machines.
async fn make(release: &Release) -> Result<String> {
    let selector = json!({
        "app.kubernetes.io/instance": release.name,
        "app.kubernetes.io/component": "router",
    });
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": SERVICE},
        "spec": {"type": "NodePort", "externalTrafficPolicy": "Local", "selector": selector,
            "ports": [{"name": "grpc", "port": 7400, "targetPort": "grpc", "protocol": "TCP"}]},
    });
    apply(release, &service).await?;
    let port = release.kubectl(&["get", "service", SERVICE, "--output", "jsonpath={.spec.ports[0].nodePort}"]).await?;
    Ok(port.trim().to_owned())
}

async fn apply(release: &Release, object: &Value) -> Result<()> {
    let file = std::env::temp_dir().join(format!("fulcrum-chaos-{}.json", std::process::id()));
    std::fs::write(&file, object.to_string()).with_context(|| format!("cannot write {}", file.display()))?;
    let applied = release.kubectl(&["apply", "--filename", &file.display().to_string()]).await;
    std::fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))?;
    applied.map(drop)
}

pub(super) async fn close(release: &Release) -> Result<()> {
    release.kubectl(&["delete", "service", SERVICE, "--ignore-not-found"]).await.map(drop)
}
