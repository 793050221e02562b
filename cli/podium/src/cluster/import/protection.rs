//! Finds access rules of the source that nothing would enforce after an import. Does no I/O.

use podium_restore::{Objects, Selector, format_key, workload};
use podium_types::gateway::{self, CONTROLLER, GATEWAY_CLASSES, GATEWAYS};
use podium_types::kind::resources;
use podium_types::kinds::networking::ingress;
use podium_types::{ObjectKey, kinds, object};
use serde_json::Value;

use super::adapt::{find_default_class, is_known_class, read_controller};
use super::checks::GATEWAY_KINDS;
use super::findings::{Findings, Verdict};
use super::source::Contents;
use crate::cluster::objects::{list, text};

/// Parts of the kinds with which network plugins and service meshes restrict the traffic of pods.
const NETWORK_RULES: [&str; 5] = [
    "NetworkPolicy",
    "Authorization",
    "PeerAuthentication",
    "TrafficPermission",
    "ServiceIntentions",
];
/// Parts of the settings of ingress-nginx, and of Traefik's flags, variables and files, that restrict all routes.
const GLOBAL_RULES: [&str; 11] = [
    "global-auth-url",
    "source-range",
    "block-",
    "http-snippet",
    "server-snippet",
    "location-snippet",
    "enable-modsecurity",
    "bind-address",
    "plugins",
    "middlewares",
    "tls.options",
];
/// Words that mark a class, a Gateway or a load balancer as one for a private network.
const PRIVATE_WORDS: [&str; 7] =
    ["internal", "private", "intranet", "lan", "vpn", "tailscale", "tailnet"];

pub(super) fn check(
    contents: &Contents,
    existing: &Objects,
    skip: &[Selector],
    findings: &mut Findings,
) {
    let is_foreign = |key: &ObjectKey| {
        kinds::stored(&key.resource).is_none() && !GATEWAY_KINDS.contains(&key.resource)
    };
    let policies = contents.iter_all().filter(|(key, _)| is_foreign(key)).collect();
    let checker = Checker { contents, existing, policies };
    for (key, object) in
        contents.objects.iter().filter(|(key, _)| !skip.iter().any(|skipped| skipped.matches(key)))
    {
        let losses = if key.resource == resources::INGRESSES {
            let class = ingress::class_of(object)
                .or_else(|| find_default_class(contents))
                .unwrap_or_default();
            checker.check_class(&ObjectKey::new(resources::INGRESS_CLASSES, "", class))
        } else if key.resource.group == gateway::GROUP {
            checker.check_route(key, object)
        } else if key.resource == resources::SERVICES {
            find_private_annotation(object)
                .map(|name| format!("its annotation {name} kept its address private"))
                .into_iter()
                .collect()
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
        if applies && NETWORK_RULES.iter().any(|part| text(policy, "/kind").contains(part)) {
            findings.add(Verdict::Unprotected, key, "Podium does not enforce this kind; write a NetworkPolicy in the source first, and pass --allow-unprotected");
        }
    }
}

struct Checker<'a> {
    contents: &'a Contents,
    existing: &'a Objects,
    /// The objects of all kinds that Podium does not implement.
    policies: Vec<(&'a ObjectKey, &'a Value)>,
}

impl Checker<'_> {
    /// Lists what a route of the Gateway API loses.
    fn check_route(&self, key: &ObjectKey, route: &Value) -> Vec<String> {
        let mut targets = vec![route];
        let mut losses = Vec::new();
        for parent in list(route, "/spec/parentRefs") {
            let key = ObjectKey::new(
                GATEWAYS,
                parent["namespace"].as_str().unwrap_or(&key.namespace),
                text(parent, "/name"),
            );
            let Some(gateway) = self.contents.find(&key) else { continue };
            let class =
                ObjectKey::new(GATEWAY_CLASSES, "", text(gateway, "/spec/gatewayClassName"));
            losses.extend(self.check_class(&class));
            let infrastructure = &gateway["spec"]["infrastructure"];
            if self.is_taken_over(&class)
                && (has_private_word(&key.name) || !infrastructure.is_null())
            {
                losses.push(format!(
                    "its Gateway {} may have had a private address, and gets all node addresses",
                    key.name
                ));
            }
            targets.push(gateway);
            targets.extend(self.contents.find(&class));
        }
        if !list(route, "/spec/parentRefs").is_empty() {
            let attached = self
                .policies
                .iter()
                .filter(|(_, policy)| targets.iter().any(|target| is_attached(policy, target)));
            losses.extend(
                attached
                    .map(|(key, _)| format!("the gateway does not enforce {}", format_key(key))),
            );
        }
        losses
    }

    /// Whether the gateway serves a class that another controller has served. An empty name is the default class.
    fn is_taken_over(&self, class: &ObjectKey) -> bool {
        let is_served = match self.existing.get(class).or(self.contents.objects.get(class)) {
            Some(class) => read_controller(class) == CONTROLLER,
            None => class.name.is_empty() || is_known_class(self.contents, class),
        };
        is_served
            && self.contents.find(class).is_none_or(|class| read_controller(class) != CONTROLLER)
    }

    /// Lists what the routes of a class lose with its controller.
    fn check_class(&self, key: &ObjectKey) -> Vec<String> {
        if !self.is_taken_over(key) {
            return Vec::new();
        }
        let class = self.contents.find(key).unwrap_or(&Value::Null);
        let mut losses = Vec::new();
        if has_private_word(&key.name) || class["spec"]["parametersRef"].is_object() {
            losses.push(format!(
                "its class {} may have had a private address, and gets all node addresses",
                key.name
            ));
        }
        let software = format!("{} {}", read_controller(class), key.name);
        for (name, image) in [("nginx", "nginx"), ("traefik", "traefik:")]
            .into_iter()
            .filter(|(name, _)| key.name.is_empty() || software.contains(name))
        {
            for controller in self
                .contents
                .iter_all()
                .map(|(_, object)| object)
                .filter(|object| ["Deployment", "DaemonSet"].contains(&text(object, "/kind")))
            {
                let containers =
                    list(workload::find_template(controller), "/spec/containers").iter();
                let is_controller = |container: &&Value| {
                    text(container, "/image").contains(image)
                        && (name != "nginx" || serves_class(container, key, class))
                };
                losses.extend(
                    containers
                        .filter(is_controller)
                        .flat_map(|container| self.list_global_rules(controller, container)),
                );
            }
        }
        losses
    }

    fn list_global_rules(&self, controller: &Value, container: &Value) -> Vec<String> {
        let namespace = object::namespace(controller);
        let mut settings: Vec<String> = list_arguments(container)
            .filter_map(|argument| argument.split('=').next())
            .map(str::to_owned)
            .collect();
        settings.extend(
            list(container, "/env").iter().map(|variable| text(variable, "/name").to_owned()),
        );
        if let Some((scope, name)) =
            read_flag(container, "--configmap").and_then(|value| value.split_once('/'))
        {
            let key = ObjectKey::new(
                resources::CONFIG_MAPS,
                if scope.starts_with('$') { namespace } else { scope },
                name,
            );
            let values = self
                .contents
                .find(&key)
                .and_then(|map| map["data"].as_object())
                .into_iter()
                .flatten();
            settings.extend(
                values
                    .filter(|(_, value)| !["", "false"].contains(&text(value, "").trim()))
                    .map(|(name, _)| name.clone()),
            );
        }
        let files = workload::list_inputs(controller)
            .into_iter()
            .filter_map(|key| self.contents.find(&key));
        settings.extend(
            files
                .filter(|map| map["data"].to_string().contains("middlewares"))
                .map(|map| format!("middlewares in {}", object::name(map))),
        );
        settings.retain(|setting| {
            GLOBAL_RULES.iter().any(|part| setting.to_ascii_lowercase().contains(part))
        });
        for (_, service) in self.contents.iter_all().filter(|(key, service)| {
            key.resource == resources::SERVICES && workload::is_selected_by(controller, service)
        }) {
            settings.extend(find_private_annotation(service).map(str::to_owned));
            settings.extend(
                ["loadBalancerSourceRanges", "loadBalancerClass"]
                    .into_iter()
                    .filter(|field| !service["spec"][field].is_null())
                    .map(str::to_owned),
            );
        }
        settings
            .iter()
            .map(|setting| {
                format!(
                    "its controller {namespace}/{} has {setting}, which the gateway does not apply",
                    object::name(controller)
                )
            })
            .collect()
    }
}

/// Whether a container is an ingress-nginx that serves this class.
fn serves_class(container: &Value, key: &ObjectKey, class: &Value) -> bool {
    let is_ingress_nginx = text(container, "/image").contains("ingress")
        || read_flag(container, "--configmap").is_some();
    is_ingress_nginx
        && (key.name.is_empty()
            || read_flag(container, "--ingress-class").unwrap_or("nginx") == key.name
            || read_flag(container, "--controller-class").unwrap_or("k8s.io/ingress-nginx")
                == read_controller(class))
}

fn list_arguments(container: &Value) -> impl Iterator<Item = &str> {
    list(container, "/command").iter().chain(list(container, "/args")).filter_map(Value::as_str)
}

fn read_flag<'a>(container: &'a Value, flag: &str) -> Option<&'a str> {
    list_arguments(container)
        .flat_map(|argument| argument.splitn(2, '='))
        .skip_while(|word| *word != flag)
        .nth(1)
}

/// Whether a policy targets an object. A label selector counts as a match.
fn is_attached(policy: &Value, target: &Value) -> bool {
    let mut references = list(policy, "/spec/targetRefs")
        .iter()
        .chain(list(policy, "/spec/targetSelectors"))
        .chain([&policy["spec"]["targetRef"]]);
    references.any(|reference| {
        let namespace = reference["namespace"].as_str().unwrap_or(object::namespace(policy));
        reference["kind"] == target["kind"]
            && (namespace.is_empty() || ["", namespace].contains(&object::namespace(target)))
            && reference["name"].as_str().is_none_or(|name| name == object::name(target))
    })
}

fn find_private_annotation(service: &Value) -> Option<&str> {
    if service["spec"]["type"] != "LoadBalancer" {
        return None;
    }
    let is_private = |(name, value): &(&str, &str)| {
        let concerns_address =
            ["load-balancer", "loadbalancer", "tailscale"].iter().any(|part| name.contains(part));
        concerns_address
            && *value != "false"
            && (has_private_word(name) || has_private_word(value) || name.contains("source-ranges"))
    };
    object::annotations(service).find(is_private).map(|(name, _)| name)
}

fn has_private_word(name: &str) -> bool {
    name.to_ascii_lowercase()
        .split(|letter: char| !letter.is_alphanumeric())
        .any(|word| PRIVATE_WORDS.contains(&word))
}
