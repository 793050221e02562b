//! Admission for mixed-version clusters: rejects kinds and fields that a machine is too old for
//! ([`podium_types::version_gate`]).

use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt as _, ready};
use podium_store::{Record, View};
use podium_types::kind::resources;
use podium_types::kinds::core::namespace::NODE_EVICTION_SECONDS;
use podium_types::version_gate::{MachineVersion, Requirement, Table};
use podium_types::{GroupResource, ObjectKey, namespace, object};
use serde_json::{Value, json};

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::decode_cache::DecodeCache;
use crate::status::Status;
use crate::stored_objects::lookup;

/// Resources whose controller-owned objects get only a warning from the version check. Operators create them from
/// stored templates, and rejecting them would keep drained pods from being replaced during an upgrade.
const TEMPLATED: [GroupResource; 3] = [resources::PODS, resources::REPLICA_SETS, resources::JOBS];
/// Maximum number of machines named in the error message, to keep it readable in a large cluster.
const NAMED_MACHINES_MAX: usize = 5;

#[derive(Debug, Default)]
pub struct VersionGate {
    machines: DecodeCache<Vec<(String, MachineVersion)>>,
}

impl ValidatingPlugin for VersionGate {
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        ready(self.check(review, object)).boxed()
    }
}

impl VersionGate {
    /// Checks the cluster-wide settings of a config that is to be applied to `machine`.
    pub(crate) fn check_config(state: &View, machine: &str, config: &Value) -> Result<(), Status> {
        let system = lookup(state)(&ObjectKey::of_namespace(namespace::SYSTEM)).unwrap_or_default();
        let delay = object::annotation(&system, NODE_EVICTION_SECONDS);
        let in_effect = json!({"cluster": {"nodeEvictionSeconds": delay}});
        let requirements = Table::built_in().config_requirements(config, &in_effect);
        match Self::default().describe_unmet(state, &requirements) {
            Some(message) => Err(rejection(&resources::MACHINES, machine, &message)),
            None => Ok(()),
        }
    }

    /// Rejects a write that uses a kind or field which some machine is too old for. A controller-owned workload gets
    /// only a warning.
    fn check(&self, review: AdmissionRequest<'_>, object: &Value) -> Result<(), Status> {
        if review.operation != Operation::Update && !review.is_creation() {
            return Ok(());
        }
        let table = Table::built_in();
        let kind = &review.resource.definition.versions[0].kind;
        // Only the strict requirements also apply to the cluster's own components.
        let requirements = match review.user.is_cluster() {
            true => table.strict_requirements(kind, object, review.old),
            false => table.requirements(kind, object, review.old),
        };
        let Some(message) = self.describe_unmet(review.state, &requirements) else { return Ok(()) };
        if TEMPLATED.iter().any(|resource| review.creates(resource))
            && object::controller_of(object).is_some()
        {
            review.warnings.add(message);
            return Ok(());
        }
        Err(rejection(&review.resource.names, object::name(object), &message))
    }

    /// Describes the requirements that a machine does not meet, if there are any.
    pub(super) fn describe_unmet(
        &self,
        state: &View,
        requirements: &[Requirement],
    ) -> Option<String> {
        if requirements.is_empty() {
            return None;
        }
        let prefix = ObjectKey::prefix(&resources::MACHINES, None);
        let machines = self.machines.get_or_parse(&prefix, || state.range(&prefix), read_versions);
        let messages: Vec<_> = requirements
            .iter()
            .filter_map(|requirement| describe(requirement, &machines))
            .collect();
        (!messages.is_empty()).then(|| messages.join("; "))
    }
}

/// Returns the name and version of each of these Machines.
fn read_versions(records: &[Arc<Record>]) -> Vec<(String, MachineVersion)> {
    records
        .iter()
        .filter_map(|record| {
            Some((
                ObjectKey::parse(&record.key)?.name,
                MachineVersion::from_machine(&record.value)?,
            ))
        })
        .collect()
}

/// Describes the machines that are too old for a requirement, if there are any.
fn describe(requirement: &Requirement, machines: &[(String, MachineVersion)]) -> Option<String> {
    let Requirement { subject, since } = requirement;
    let mut older = machines.iter().filter(|(_, version)| version.supported < *since).peekable();
    older.peek()?;
    let named = older.by_ref().take(NAMED_MACHINES_MAX);
    let mut names: Vec<_> = named.map(|(name, version)| format!("{name} ({version})")).collect();
    if older.peek().is_some() {
        names.push(format!("and {} more", older.count()));
    }
    let names = names.join(", ");
    Some(format!(
        "{subject} requires Podium {since} on every machine, but is not supported by {names}"
    ))
}

pub(super) fn rejection(resource: &GroupResource, name: &str, message: &str) -> Status {
    Status::forbidden(resource, name, &format!("{message}; upgrade or remove these machines first"))
}
