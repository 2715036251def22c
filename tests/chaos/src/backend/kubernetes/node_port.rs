//! Gives the load generator access to the routers. A `NodePort` service opens the same port on each machine. Normally
//! the port forwards only to the router on that machine. In scenarios that move routers, it forwards to any router.

use super::super::Member;
use super::command::Release;
use super::pods::Pods;
use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Name of the Kubernetes service.
const SERVICE: &str = "fulcrum-chaos";

/// Creates the service and returns the address of each router, in order.
pub(super) async fn open(release: &Release, machines: &BTreeMap<String, String>, pods: &Pods) -> Result<Vec<String>> {
    let port = make(release, "Local").await?;
    let (mut routers, mut taken) = (Vec::new(), BTreeSet::new());
    for (member, pods) in pods {
        if let (Member::Router(_), Some(pod)) = (member, pods.first()) {
            let machine = pod.machine()?;
            if !taken.insert(machine.to_owned()) {
                bail!(
                    "two routers run on {machine}, so that clients cannot select one of them; install the release with router.spread=hard"
                );
            }
            let address = machines.get(machine).with_context(|| format!("unknown machine {machine}"))?;
            routers.push(format!("{address}:{port}"));
        }
    }
    if routers.is_empty() { bail!("the release has no running router") } else { Ok(routers) }
}

/// Creates the Kubernetes service in a mode where each machine can forward connections to any router. Returns the
/// addresses of all machines.
pub(super) async fn open_to_any(release: &Release, machines: &BTreeMap<String, String>) -> Result<Vec<String>> {
    let port = make(release, "Cluster").await?;
    Ok(machines.values().map(|address| format!("{address}:{port}")).collect())
}

/// Waits until kube-proxy forwards connections at each address.
pub(super) async fn until_open(addresses: &[String]) -> Result<()> {
    for address in addresses {
        let attempts = async {
            while !matches!(timeout(Duration::from_millis(500), TcpStream::connect(address)).await, Ok(Ok(_))) {
                tokio::time::sleep(super::LOOK_EVERY).await;
            }
        };
        let opened = timeout(Duration::from_secs(60), attempts).await;
        opened
            .with_context(|| format!("no router answers at {address}; this machine needs a route to that address"))?;
    }
    Ok(())
}

/// Creates the service and returns its port, which is the same on all machines.
async fn make(release: &Release, policy: &str) -> Result<String> {
    let selector = json!({
        "app.kubernetes.io/instance": release.name,
        "app.kubernetes.io/component": "router",
    });
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": SERVICE},
        "spec": {"type": "NodePort", "externalTrafficPolicy": policy, "selector": selector,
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
