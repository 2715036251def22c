//! Audit log settings of a service.

use serde::{Deserialize, Serialize};
use std::path::PathBuf;

fulcrum_api::declare_section! {
    /// Settings of the audit log for operator actions: the section `[audit]` of routers and coordinators.
    #[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
    #[serde(deny_unknown_fields, default)]
    pub struct AuditConfig {
        /// File to which the audit log is appended. If it is not set, the entries appear only in the normal log.
        pub file: Option<PathBuf>,
        /// Rejects an operator action if the file cannot be written. If `false`, the action is performed anyway.
        pub required: bool,
    }
}

impl Default for AuditConfig {
    fn default() -> Self {
        Self { file: None, required: true }
    }
}
