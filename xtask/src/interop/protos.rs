//! Checks the protocol buffers with buf: their style, and their compatibility with an earlier revision.
//!
//! `common/proto/buf.yaml` contains the rules, and a reason for each exception.

use std::process::{Command, Stdio};

use anyhow::Result;

use super::tools::Tools;
use crate::process;
use crate::report::Report;
use crate::workspace::root;

/// Adds a step for the style and one for the compatibility.
pub(super) fn check(report: &mut Report, tools: &Tools, against: Option<&str>) -> Result<()> {
    report.step("protos: style", || process::run(tools.buf().args(["lint", "common/proto"]).current_dir(root())))?;
    report.step("protos: compatibility", || {
        let revision = match against {
            Some(named) => named.to_owned(),
            None => base()?,
        };
        println!("comparing with {revision}");
        let earlier = format!(".git#ref={revision},subdir=common/proto");
        process::run(tools.buf().args(["breaking", "common/proto", "--against", &earlier]).current_dir(root()))
    })
}

/// The latest tag, or the merge base with main if there is no tag.
fn base() -> Result<String> {
    let git = |arguments: &[&str]| {
        let output = process::output_of(Command::new("git").current_dir(root()).args(arguments).stderr(Stdio::null()));
        output.map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned())
    };
    git(&["describe", "--tags", "--abbrev=0"]).or_else(|_| git(&["merge-base", "HEAD", "main"]))
}
