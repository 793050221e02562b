//! The access rules of Gateways, routes and Ingresses: the AccessPolicies that target them, and the rules of other
//! controllers, which close them.

pub(crate) mod compile;
pub(crate) mod copied_ingresses;
pub(crate) mod foreign;
pub(crate) mod identity_headers;
pub(crate) mod missing_gateways;
pub(crate) mod missing_targets;

use std::collections::{BTreeMap, BTreeSet};

use podium_gateway_table::Action;
use podium_types::gateway::foreign_policy::ForeignPolicy;
use podium_types::kind::resources::ACCESS_POLICIES;
use podium_types::kinds::podium::access_policy::{self, AccessPolicySpec, ProtectedPath};
use podium_types::object;
use serde_json::Value;

use crate::Cluster;
use crate::builder::{RouteProblem, TableBuilder};
use crate::decode::decode_field;

/// All AccessPolicies, and the policies of other controllers that may restrict access.
#[derive(Debug, Default)]
pub(crate) struct AccessRules {
    pub(crate) policies: Vec<AccessPolicy>,
    /// The indexes of a policy and of its target, by the target's namespace, kind and name.
    by_target: BTreeMap<[String; 3], Vec<(usize, usize)>>,
    /// The indexes of the policies that have a name or replace an object, by namespace and `KIND/NAME`.
    by_reference: BTreeMap<[String; 2], Vec<usize>>,
    /// The index of each policy in use, by its index in the route table.
    by_table_index: BTreeMap<usize, usize>,
    /// By namespace.
    foreign: BTreeMap<String, Vec<ForeignPolicy>>,
}

#[derive(Debug)]
pub(crate) struct AccessPolicy {
    pub(crate) object: Value,
    spec: AccessPolicySpec,
    /// Its index in the route table. `None` until an object uses it.
    compiled: Option<Result<usize, RouteProblem>>,
    /// The indexes of the targets that the gateway serves, and whether each has the named section.
    found_targets: BTreeMap<usize, bool>,
    /// The paths of its targets. For a target that is not served, they are those of the stored status.
    pub(crate) protected_paths: BTreeSet<ProtectedPath>,
    /// A route of its Gateway that leads to its authentication server, as `NAMESPACE/NAME`.
    login_route: Option<String>,
}

/// The access rules of a listener, a rule or an Ingress.
#[derive(Debug, Clone, Default)]
pub(crate) struct Protection {
    /// Indexes into the table's `access_policies`.
    pub(crate) policies: BTreeSet<usize>,
    /// Why all its requests are rejected.
    pub(crate) closed_by: Option<RouteProblem>,
}

/// The access rules of an object, each with the name of the listener or rule that it is restricted to.
#[derive(Debug, Default)]
pub(crate) struct Protections(Vec<(Option<String>, Result<usize, RouteProblem>)>);

impl AccessRules {
    pub(crate) fn read(cluster: &dyn Cluster) -> Self {
        let mut rules = Self::default();
        for (index, object) in cluster.list(&ACCESS_POLICIES, None).into_iter().enumerate() {
            // Only a later release can store a spec that does not decode. Its targets are then closed.
            let (spec, compiled) = match decode_field::<AccessPolicySpec>(&object, &["spec"]) {
                Ok(spec) => (spec, None),
                Err(problem) => {
                    let target_refs =
                        decode_field(&object, &["spec", "targetRefs"]).unwrap_or_default();
                    (
                        AccessPolicySpec { target_refs, ..AccessPolicySpec::default() },
                        Some(Err(problem)),
                    )
                }
            };
            let namespace = object::namespace(&object);
            for (position, target) in spec.target_refs.iter().enumerate() {
                let key = [namespace, &target.kind, &target.name].map(str::to_owned);
                rules.by_target.entry(key).or_default().push((index, position));
            }
            let name = format!("{}/{}", access_policy::KIND, object::name(&object));
            for reference in spec.replaces.iter().chain([&name]) {
                let key = [namespace.to_owned(), reference.to_ascii_lowercase()];
                rules.by_reference.entry(key).or_default().push(index);
            }
            rules.policies.push(AccessPolicy {
                protected_paths: decode_field(&object, &["status", "protectedPaths"])
                    .unwrap_or_default(),
                login_route: None,
                object,
                spec,
                compiled,
                found_targets: BTreeMap::new(),
            });
        }
        rules
    }

    pub(crate) fn add_foreign(&mut self, policies: impl IntoIterator<Item = ForeignPolicy>) {
        for policy in policies {
            self.foreign.entry(policy.namespace.clone()).or_default().push(policy);
        }
    }

    /// Lists the indexes of each policy that targets an object, and of that target.
    fn list_attached(&self, kind: &str, object: &Value) -> &[(usize, usize)] {
        let key = [object::namespace(object), kind, object::name(object)].map(str::to_owned);
        self.by_target.get(&key).map_or(&[], Vec::as_slice)
    }
}

impl AccessPolicy {
    /// Returns why the policy is not enforced as it is written.
    pub(crate) fn find_problem(&self) -> Option<RouteProblem> {
        if let Some(Err(problem)) = &self.compiled {
            return Some(RouteProblem::new("Invalid", problem.message.clone()));
        }
        for (index, target) in self.spec.target_refs.iter().enumerate() {
            let (kind, name) = (&target.kind, &target.name);
            let message = match self.found_targets.get(&index) {
                Some(true) => continue,
                Some(false) => format!(
                    "{kind} {name} has no section {:?}, so the policy applies to all of it",
                    target.section_name.as_deref().unwrap_or_default()
                ),
                None => self.describe_missing(kind, name),
            };
            return Some(RouteProblem::new(
                "TargetNotFound",
                format!("spec.targetRefs[{index}]: {message}"),
            ));
        }
        if let Some(route) = &self.login_route {
            let message = format!(
                "HTTPRoute {route} leads to the authentication server, and needs a login itself; add {route} to spec.exemptRoutes"
            );
            return Some(RouteProblem::new("LoginRouteProtected", message));
        }
        let message = "the policy has no spec.targetRefs, and no ExtensionRef filter names it";
        self.compiled.is_none().then(|| RouteProblem::new("TargetNotFound", message))
    }
}

impl TableBuilder<'_> {
    /// Finds the access rules of an object whose listeners or rules have the names `sections`. A rule for an unknown
    /// section applies to all, so that a misspelled name opens nothing.
    pub(crate) fn find_protections(
        &mut self,
        kind: &str,
        object: &Value,
        sections: &[&str],
    ) -> Protections {
        let select = |section: Option<&str>| {
            section.filter(|name| sections.contains(name)).map(str::to_owned)
        };
        let mut protections = Vec::new();
        for (index, position) in self.access.list_attached(kind, object).to_vec() {
            let policy = &mut self.access.policies[index];
            let named = policy.spec.target_refs[position].section_name.as_deref();
            let section = select(named);
            policy.found_targets.insert(position, section.is_some() == named.is_some());
            protections.push((section, self.use_policy(index)));
        }
        // An Ingress has its own rules for annotations, and no other controller's policy can target it.
        if kind != "Ingress" {
            let unenforced = self.access.list_unenforced(kind, object);
            protections.extend(
                unenforced.into_iter().map(|(section, problem)| (select(section), Err(problem))),
            );
        }
        Protections(protections)
    }

    /// Resolves an ExtensionRef filter to the AccessPolicies that it names, or that replace what it names.
    pub(crate) fn resolve_extension(
        &mut self,
        namespace: &str,
        kind: &str,
        name: &str,
    ) -> Protection {
        let key = [namespace.to_owned(), format!("{kind}/{name}").to_ascii_lowercase()];
        let mut protection = Protection::default();
        for index in self.access.by_reference.get(&key).cloned().unwrap_or_default() {
            protection.add(self.use_policy(index));
        }
        if !protection.is_empty() {
            return protection;
        }
        let problem = if kind == access_policy::KIND {
            RouteProblem::new("BackendNotFound", format!("AccessPolicy {name} does not exist"))
        } else {
            let message = format!(
                "the ExtensionRef filter {kind}/{name} is not supported, so its rule rejects all requests; if it restricts \
                 access, create an AccessPolicy with spec.replaces: [{kind}/{name}], and otherwise remove the filter"
            );
            RouteProblem::new("InvalidKind", message)
        };
        Protection { closed_by: Some(problem), ..protection }
    }

    /// Returns a policy's index in the route table, and adds it at its first use.
    fn use_policy(&mut self, index: usize) -> Result<usize, RouteProblem> {
        let policy = &self.access.policies[index];
        let name = object::name(&policy.object).to_owned();
        let compiled = if let Some(compiled) = &policy.compiled {
            compiled.clone()
        } else {
            let namespace = object::namespace(&policy.object).to_owned();
            let compiled = compile::add_policy(self, &namespace, &policy.spec.clone());
            self.access.policies[index].compiled = Some(compiled.clone());
            self.access.by_table_index.extend(compiled.iter().map(|in_table| (*in_table, index)));
            compiled
        };
        compiled.map_err(|problem| {
            let message = format!("all requests are rejected, because AccessPolicy {name} cannot be applied: {problem}");
            RouteProblem::new("InvalidPolicy", message)
        })
    }

    /// Returns the rules of a listener that apply to one of its actions, and notes a login page that needs a login.
    pub(crate) fn exempt_route(&mut self, listener: &Protection, action: &Action) -> Protection {
        let mut protection = listener.clone();
        let Some(route) = action.route.strip_prefix("HTTPRoute/") else { return protection };
        for index in &listener.policies {
            let Some(policy) = self.access.by_table_index.get(index) else { continue };
            let policy = &mut self.access.policies[*policy];
            let local_name = route.strip_prefix(object::namespace(&policy.object));
            let local_name = local_name.and_then(|rest| rest.strip_prefix('/'));
            let is_named = |listed: &String| listed == route || Some(listed.as_str()) == local_name;
            if policy.spec.exempt_routes.iter().any(is_named) {
                protection.policies.remove(index);
                continue;
            }
            let rules = &self.table.access_policies[*index];
            let mut backends = action.targets.iter().filter_map(|target| target.backend.as_ref());
            let server = rules.forward_auth.as_ref().map(|server| &server.backend.name);
            if !rules.satisfies_any && backends.any(|backend| Some(&backend.name) == server) {
                policy.login_route.get_or_insert_with(|| route.to_owned());
            }
        }
        protection
    }

    /// Closes a listener or rule whose requests the gateway cannot read, if its rules need them.
    pub(crate) fn restrict_to_tunnel(&self, protection: &mut Protection) {
        if protection
            .policies
            .iter()
            .any(|index| self.table.access_policies[*index].authenticates())
        {
            let message = "all connections are rejected, because only HTTP can have a login or a client certificate; \
                give the AccessPolicy a sectionName, or only allowedSources and deniedSources";
            protection.add(Err(RouteProblem::new("InvalidPolicy", message)));
        }
    }
}

impl Protections {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the rules of the listener or rule with this name.
    pub(crate) fn select(&self, section: &str) -> Protection {
        let mut protection = Protection::default();
        for (only_section, rule) in &self.0 {
            if only_section.as_deref().is_none_or(|name| name == section) {
                protection.add(rule.clone());
            }
        }
        protection
    }
}

impl Protection {
    pub(crate) fn is_empty(&self) -> bool {
        self.policies.is_empty() && self.closed_by.is_none()
    }

    pub(crate) fn add(&mut self, rule: Result<usize, RouteProblem>) {
        match rule {
            Ok(index) => drop(self.policies.insert(index)),
            Err(problem) => drop(self.closed_by.get_or_insert(problem)),
        }
    }

    pub(crate) fn extend(&mut self, other: Self) {
        self.policies.extend(other.policies);
        self.closed_by = self.closed_by.take().or(other.closed_by);
    }

    /// Adds the rules to an action, before those that it has. A closed action has no targets, and answers with an error.
    pub(crate) fn apply(&self, mut action: Action) -> Action {
        if self.closed_by.is_some() {
            return Action { route: action.route, ..Action::default() };
        }
        if !self.policies.is_empty() {
            let indexes = &mut action.policy.get_or_insert_default().access_policies;
            indexes.retain(|index| !self.policies.contains(index));
            indexes.splice(..0, self.policies.iter().copied());
        }
        action
    }
}
