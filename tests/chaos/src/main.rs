//! The program that `cargo xtask chaos` runs.

use anyhow::Result;
use clap::Parser;
use fulcrum_chaos::args::{BackendKind, Options};
use fulcrum_chaos::backend::process::{Links, enclosure};
use fulcrum_chaos::site::Site;
use fulcrum_chaos::{backend, campaign};
use std::process::ExitCode;

const CANNOT: u8 = 3;

fn main() -> ExitCode {
    let options = Options::parse();
    match begin(&options) {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(CANNOT)
        }
    }
}

fn begin(options: &Options) -> Result<u8> {
    if let Some(datagram) = &options.datagram {
        return Ok(backend::process::datagrams::run(datagram));
    }
    options.scenarios()?;
    if options.list {
        print!("{}", campaign::list());
        return Ok(0);
    }
    let site = match options.backend {
        BackendKind::Process => Site::Process(enclose(options)?),
        BackendKind::Kubernetes | BackendKind::Kind => Site::Kubernetes,
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async {
        if let Site::Process(Links::Namespaces) = site {
            enclosure::furnish().await?;
        }
        campaign::all(options, &site).await
    })
}

/// Re-executes the chaos tool in isolated Linux namespaces if possible. Returns how cluster members will be connected.
/// Members may be started only after this call.
fn enclose(options: &Options) -> Result<Links> {
    if enclosure::is_inside() {
        return Ok(Links::Namespaces);
    }
    match campaign::choose_links(options)? {
        Links::Namespaces => match enclosure::enter()? {},
        Links::Proxies => Ok(Links::Proxies),
    }
}
