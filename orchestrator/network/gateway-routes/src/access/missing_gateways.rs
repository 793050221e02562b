//! Closes a Gateway that takes the place of a deleted or renamed one, while an AccessPolicy still names the old one. The
//! policy's status records that place as the path `/` of each address.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::kinds::podium::access_policy::ProtectedPath;
use podium_types::object;

use super::AccessRules;
use crate::builder::RouteProblem;
use crate::dedicated::Dedicated;
use crate::dedicated::request::ServiceRequest;
use crate::gateway::Gateway;

pub(super) const GATEWAY: &str = "Gateway";

/// By namespace and address, why a Gateway without a policy is closed there.
pub(crate) struct VacatedAddresses(BTreeMap<(String, String), RouteProblem>);

impl VacatedAddresses {
    /// Updates the addresses that the policies record, and returns those of the Gateways that are gone.
    pub(crate) fn record(access: &mut AccessRules, gateways: &[Gateway]) -> Self {
        let mut vacated = BTreeMap::new();
        for policy in &mut access.policies {
            let namespace = object::namespace(&policy.object);
            for reference in policy.spec.target_refs.iter().filter(|target| target.kind == GATEWAY)
            {
                let target = format!("{GATEWAY}/{}", reference.name);
                let is_target = |gateway: &&Gateway| {
                    object::namespace(&gateway.object) == namespace
                        && object::name(&gateway.object) == reference.name
                };
                let Some(gateway) = gateways.iter().find(is_target) else {
                    for path in policy.protected_paths.iter().filter(|path| path.target == target) {
                        let problem = describe(object::name(&policy.object), path);
                        vacated.insert((namespace.to_owned(), path.hostname.clone()), problem);
                    }
                    continue;
                };
                let addresses = list_addresses(gateway);
                // A Gateway that is being deleted may lose its address first.
                if !addresses.is_empty() {
                    policy.protected_paths.retain(|path| path.target != target);
                }
                policy.protected_paths.extend(addresses.into_iter().map(|hostname| {
                    ProtectedPath {
                        target: target.clone(),
                        hostname,
                        path: "/".to_owned(),
                        ..ProtectedPath::default()
                    }
                }));
            }
        }
        Self(vacated)
    }

    pub(crate) fn find_problem(&self, gateway: &Gateway) -> Option<RouteProblem> {
        let namespace = object::namespace(&gateway.object);
        let mut addresses = list_addresses(gateway).into_iter();
        addresses.find_map(|address| self.0.get(&(namespace.to_owned(), address)).cloned())
    }
}

/// Lists the addresses that a Gateway has or requests. On the node addresses, Gateways differ only by their listeners.
/// So do those with a ClusterIP, which no successor can keep.
fn list_addresses(gateway: &Gateway) -> BTreeSet<String> {
    let is_internal = gateway.request.as_ref().is_some_and(|request| request.is_internal);
    if gateway.dedicated.is_none() || is_internal {
        let prefix = if is_internal { "ClusterIP " } else { "" };
        let describe = |host: &str, port| {
            format!("{prefix}{}:{port}", if host.is_empty() { "*" } else { host })
        };
        return gateway.listeners.iter().map(|it| describe(&it.host, it.port)).collect();
    }
    let requested = gateway.request.iter().flat_map(ServiceRequest::list_addresses);
    let allocated = gateway.dedicated.iter().flat_map(Dedicated::addresses);
    allocated.chain(requested.map(|address| address.to_string())).collect()
}

fn describe(policy: &str, recorded: &ProtectedPath) -> RouteProblem {
    let ProtectedPath { target, hostname, .. } = recorded;
    let message = format!(
        "all requests are rejected, because AccessPolicy {policy} protects {hostname} through {target}, which does not \
         exist; correct the policy's spec.targetRefs, or delete the policy to serve this Gateway without it"
    );
    RouteProblem::new("PolicyTargetNotFound", message)
}
