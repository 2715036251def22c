//! The settings and scripts that `fulcrum setup` writes. Their text is in `templates`, with placeholders like `@HOST@`.

use super::folder::Folder;
use super::inventory::Inventory;
use crate::args::Machine;
use crate::exit::CliError;
use std::net::Ipv4Addr;

/// Names and templates of the files of every machine.
const MACHINE_FILES: [(&str, &str); 3] = [
    ("install.sh", include_str!("templates/install.sh")),
    ("router.toml", include_str!("templates/router.toml")),
    ("shard-node.toml", include_str!("templates/shard-node.toml")),
];

/// Names and templates of the additional files of a machine that runs etcd.
const ETCD_FILES: [(&str, &str); 2] = [
    ("etcd.yaml", include_str!("templates/etcd.yaml")),
    ("fulcrum-etcd.service", include_str!("templates/fulcrum-etcd.service")),
];

/// Writes the settings of a machine that runs a router and `nodes` shard-nodes.
pub(super) fn write_for_machine(
    folder: &Folder,
    inventory: &Inventory,
    machine: &Machine,
    nodes: u16,
) -> Result<(), CliError> {
    let etcd_members = inventory.etcd_members();
    let mut files = MACHINE_FILES.to_vec();
    let mut units = vec!["fulcrum-router".to_owned()];
    units.extend((0..nodes).map(|index| format!("fulcrum-shard-node@{index}")));
    if etcd_members.contains(machine) {
        files.extend(ETCD_FILES);
        units.push("fulcrum-etcd".to_owned());
    }

    // The address behind a DNS name is unknown here, so such a machine listens on all its addresses.
    let listen = machine.host.parse().unwrap_or(Ipv4Addr::UNSPECIFIED);
    let values = [
        // This value comes first, because it contains placeholders.
        ("@COMMON_SECTIONS@", include_str!("templates/common.toml").to_owned()),
        ("@HOST@", machine.host.clone()),
        ("@ZONE@", machine.zone.clone()),
        ("@LISTEN@", listen.to_string()),
        ("@FIRST_NODE@", inventory.first_node(machine).to_string()),
        ("@NODES_PER_MACHINE@", nodes.to_string()),
        ("@UNITS@", units.join(" ")),
        ("@NODE_ADDRESSES@", join_hosts(inventory.machines(), ", ", |host| format!("\"{host}:7401\""))),
        ("@ETCD_ENDPOINTS@", join_hosts(etcd_members, ", ", |host| format!("\"https://{host}:2379\""))),
        ("@ETCD_PEERS@", join_hosts(etcd_members, ",", |host| format!("{host}=https://{host}:2380"))),
    ];

    for (name, template) in files {
        let mut text = template.to_owned();
        for (placeholder, value) in &values {
            text = text.replace(placeholder, value);
        }
        folder.write(name, &text)?;
    }
    Ok(())
}

/// Writes the script that sets the variables of the command line.
pub(super) fn write_for_client(folder: &Folder, inventory: &Inventory) -> Result<(), CliError> {
    let routers = join_hosts(inventory.machines(), ",", |host| format!("{host}:7400"));
    folder.write("env", &include_str!("templates/env").replace("@ROUTERS@", &routers))
}

/// Returns a list with one entry for the host of each machine.
fn join_hosts(machines: &[Machine], separator: &str, entry: impl Fn(&str) -> String) -> String {
    machines.iter().map(|machine| entry(&machine.host)).collect::<Vec<_>>().join(separator)
}
