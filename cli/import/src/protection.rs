//! Finds access rules of the source that nothing would enforce after an import. Does no I/O.

use podium_restore::{Objects, format_key};
use podium_types::gateway::foreign_policy::{ForeignPolicy, may_be_policy};
use podium_types::gateway::{CONTROLLER, address, class};
use podium_types::kind::resources;
use podium_types::object::{items, text};
use podium_types::{ObjectKey, kinds, object};
use podium_views::decode;
use serde_json::Value;

use crate::checks::GATEWAY_KINDS;
use crate::classes::{ImportChoices, Takeover, find_gateway_class, list_gateways};
use crate::controller::{
    Controller, Software, find_private_annotation, read_controller, restricts_all_clients,
};
use crate::findings::{Findings, Verdict};
use crate::source::Contents;

/// Parts of the kinds with which network plugins and service meshes restrict the traffic of pods.
const NETWORK_RULES: [&str; 5] = [
    "NetworkPolicy",
    "Authorization",
    "PeerAuthentication",
    "TrafficPermission",
    "ServiceIntentions",
];

/// Adds an `Unprotected` finding for each restriction that an imported object would lose.
pub(crate) fn check(
    contents: &Contents,
    existing: &Objects,
    choices: ImportChoices<'_>,
    takeovers: &[Takeover],
    findings: &mut Findings,
) {
    let is_third_party_kind = |key: &ObjectKey| {
        kinds::stored(&key.resource).is_none() && !GATEWAY_KINDS.contains(&key.resource)
    };
    let policies = contents.iter_all().filter(|(key, _)| is_third_party_kind(key)).collect();
    let checker = Checker { contents, existing, choices, takeovers, policies };
    for (key, object) in contents.objects.iter().filter(|(key, _)| !choices.skips(key)) {
        let losses = if let Some(controller) = Controller::read((key, object)) {
            checker.check_controller(&controller)
        } else if !items(&object["spec"], "parentRefs").is_empty() {
            checker.check_route(key, object, findings)
        } else if key.resource == resources::SERVICES {
            Vec::from_iter(check_service(object))
        } else {
            Vec::new()
        };
        for loss in losses {
            findings.add(Verdict::Unprotected, key, loss);
        }
    }
    for (key, policy) in &checker.policies {
        let applies = key.namespace.is_empty()
            || key.namespace == "istio-system"
            || contents.has_namespace(&key.namespace);
        if applies && is_network_rule(policy) && !findings.translated.contains(*key) {
            findings.add(Verdict::Unprotected, key, "Podium does not enforce this kind; write a NetworkPolicy in the source first, and pass --allow-unprotected");
        }
    }
}

struct Checker<'a> {
    contents: &'a Contents,
    existing: &'a Objects,
    choices: ImportChoices<'a>,
    takeovers: &'a [Takeover],
    /// The objects of all kinds that Podium does not implement.
    policies: Vec<(&'a ObjectKey, &'a Value)>,
}

impl Checker<'_> {
    /// Describes the protections that a Gateway API route loses: its Gateway's private address, and the third-party
    /// policies that are attached to the route, its Gateways or their classes. A policy that is imported closes the
    /// route instead.
    fn check_route(
        &self,
        route_key: &ObjectKey,
        route: &Value,
        findings: &mut Findings,
    ) -> Vec<String> {
        let mut policy_targets = vec![route];
        let mut losses = Vec::new();
        let mut keeps_controller = list_gateways(self.contents, route).next().is_some();
        for gateway in list_gateways(self.contents, route) {
            let class = find_gateway_class(gateway);
            let name = object::name(gateway);
            let is_taken_over = self.takeovers.iter().any(|takeover| takeover.class == class);
            let new_class = self.existing.get(&class).or(self.contents.objects.get(&class));
            let has_own_address = address::is_requested_by_gateway(gateway)
                || new_class.is_some_and(class::has_own_address);
            if is_taken_over && !has_own_address && address::has_private_word(name) {
                losses.push(format!(
                    "its Gateway {name} may have had a private address, and gets all node addresses"
                ));
            }
            keeps_controller &= new_class.is_some_and(|class| read_controller(class) != CONTROLLER);
            policy_targets.push(gateway);
            policy_targets.extend(self.contents.find(&class));
        }
        let attached = self
            .policies
            .iter()
            .filter(|(_, policy)| policy_targets.iter().any(|target| is_attached(policy, target)));
        for (key, policy) in attached.filter(|(key, _)| !keeps_controller || self.stays_behind(key))
        {
            let attachment = ForeignPolicy::read(policy).filter(|_| may_be_policy(&key.resource));
            let closes = |attachment: &ForeignPolicy| {
                let mut targets = policy_targets.iter();
                targets.any(|target| {
                    attachment.list_sections(text(target, "kind"), target).next().is_some()
                })
            };
            match attachment {
                _ if findings.translated.contains(*key) => {}
                Some(attachment) if attachment.only_tunes => {
                    findings.add(
                        Verdict::Changed,
                        route_key,
                        format!("{} has no effect", format_key(key)),
                    );
                }
                Some(attachment) if !self.stays_behind(key) && closes(&attachment) => {
                    // The Gateway's namespace may have been imported before, with its AccessPolicies.
                    if self.existing.contains_key(*key) {
                        continue;
                    }
                    let reference = attachment.reference;
                    let detail = format!(
                        "it is closed until an AccessPolicy in {} has spec.replaces: [{reference}]",
                        key.namespace
                    );
                    findings.add(Verdict::CannotWork, route_key, detail);
                    findings.refused_routes.insert(route_key.clone());
                }
                // Only a selector that does not match the route has made the policy look attached.
                Some(attachment) if !closes(&attachment) && is_exact(policy) => {}
                Some(_) | None => losses.push(format!("nothing here enforces {}", format_key(key))),
            }
        }
        losses
    }

    /// Describes each ConfigMap or Traefik access rule that an imported controller reads, but that is not imported.
    fn check_controller(&self, controller: &Controller<'_>) -> Vec<String> {
        let mut inputs = controller.list_references();
        inputs.retain(|key| {
            key.resource == resources::CONFIG_MAPS && self.contents.find(key).is_some()
        });
        let options = self.policies.iter().filter(|(key, object)| {
            controller.software == Software::Traefik && restricts_all_clients(key, object)
        });
        inputs.extend(options.map(|(key, _)| (*key).clone()));
        let lost = inputs.iter().filter(|key| self.stays_behind(key));
        lost.map(|key| {
            format!("it reads {} in {}, which is not imported", format_key(key), key.namespace)
        })
        .collect()
    }

    fn stays_behind(&self, key: &ObjectKey) -> bool {
        (!self.contents.objects.contains_key(key) || self.choices.skips(key))
            && !self.existing.contains_key(key)
    }
}

/// Describes how a Service may lose a private address.
fn check_service(service: &Value) -> Option<String> {
    match decode(service) {
        Ok(service) => find_private_annotation(&service)
            .map(|name| format!("its annotation {name} kept its address private")),
        Err(error) => {
            Some(format!("it cannot be decoded ({error}), and its address may have been private"))
        }
    }
}

/// Whether a policy targets an object. A label selector counts as a match.
fn is_attached(policy: &Value, target: &Value) -> bool {
    let mut references = items(&policy["spec"], "targetRefs")
        .iter()
        .chain(items(&policy["spec"], "targetSelectors"))
        .chain([&policy["spec"]["targetRef"]]);
    references.any(|reference| {
        let namespace = reference["namespace"].as_str().unwrap_or(object::namespace(policy));
        reference["kind"] == target["kind"]
            && (namespace.is_empty() || ["", namespace].contains(&object::namespace(target)))
            && reference["name"].as_str().is_none_or(|name| name == object::name(target))
    })
}

/// Whether a policy attaches only by label selectors in its own namespace, which [`ForeignPolicy`] evaluates exactly.
fn is_exact(policy: &Value) -> bool {
    let spec = &policy["spec"];
    let is_local = |selector: &Value| selector["namespaces"].is_null();
    spec["targetRef"].is_null()
        && items(spec, "targetRefs").is_empty()
        && items(spec, "targetSelectors").iter().all(is_local)
}

pub(crate) fn is_network_rule(object: &Value) -> bool {
    NETWORK_RULES.iter().any(|part| text(object, "kind").contains(part))
}
