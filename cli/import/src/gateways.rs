//! Translates what decides the address and the ports of a Gateway under another controller: an EnvoyProxy, or the
//! Service in front of Traefik. Does no I/O.

use std::collections::BTreeMap;

use podium_types::gateway::address::{has_private_word, list_annotations};
use podium_types::gateway::annotations::NGINX;
use podium_types::gateway::class::{
    ADDRESS_POOL, ADDRESSES, DEFAULT_CERTIFICATE, SERVICE_TYPE, SOURCE_RANGES,
};
use podium_types::gateway::foreign_policy::ForeignPolicy;
use podium_types::gateway::{GATEWAYS, HTTPS_ONLY};
use podium_types::kinds::podium::address_pool::{ADDRESS_ANNOTATIONS, POOL_ANNOTATIONS};
use podium_types::object::{items, text};
use podium_types::{ObjectKey, object};
use serde_json::{Value, json};

use crate::classes::{Takeover, find_gateway_class, list_gateways};
use crate::controller::Settings;
use crate::findings::{Findings, Verdict};
use crate::source::Contents;

type Annotations = BTreeMap<String, String>;

/// Turns the settings of a controller, which are those of an IngressClass, into those of a GatewayClass.
pub(crate) fn adapt_class_settings(contents: &Contents, key: &ObjectKey, settings: &mut Settings) {
    let annotations = &mut settings.annotations;
    // A listener names its own certificate.
    annotations.remove(DEFAULT_CERTIFICATE);
    if annotations.remove(&format!("{NGINX}force-ssl-redirect")).is_some() {
        annotations.insert(HTTPS_ONLY.to_owned(), "true".to_owned());
    }
    let of_ingresses = annotations.extract_if(.., |name, _| name.starts_with(NGINX));
    settings.lost_features.extend(of_ingresses.map(|(name, _)| name));

    let all_gateways = contents.iter_all().filter(|(other, _)| other.resource == GATEWAYS);
    let (own, others): (Vec<&Value>, Vec<&Value>) = all_gateways
        .map(|(_, gateway)| gateway)
        .partition(|gateway| find_gateway_class(gateway) == *key);
    let reference = &contents.find(key).unwrap_or(&Value::Null)["spec"]["parametersRef"];
    if reference.is_object() {
        match read_parameters(contents, reference, text(reference, "namespace")) {
            Some(read) => annotations.extend(read),
            None => drop(settings.lost_rules.insert("an address that may be private".to_owned())),
        }
    }
    // An address serves one Gateway, and a Gateway's own parameters replace those of its class.
    let has_own_request = |gateway: &&Value| {
        let requested = list_annotations(gateway);
        gateway["spec"]["infrastructure"]["parametersRef"].is_object()
            || !items(&gateway["spec"], "addresses").is_empty()
            || ADDRESS_ANNOTATIONS.iter().any(|name| requested.contains_key(name))
    };
    let is_contested = own.len() > 1 || own.iter().any(has_own_request);
    if is_contested && let Some(address) = annotations.remove(ADDRESSES) {
        settings
            .ignored
            .insert(format!("the address {address}, because each Gateway gets its own"));
        annotations.entry(SERVICE_TYPE.to_owned()).or_insert_with(|| "LoadBalancer".to_owned());
    }
    if own.len() + others.len() > 1 || has_private_word(&key.name) || reference.is_object() {
        annotations.entry(SERVICE_TYPE.to_owned()).or_insert_with(|| "LoadBalancer".to_owned());
    }
    let reads_forwarded_address = |(_, policy): (&ObjectKey, &Value)| {
        policy["spec"]["clientIPDetection"].is_object()
            && own.iter().any(|gateway| is_attached(policy, gateway))
    };
    settings.trusts_proxies |= contents.iter_all().any(reads_forwarded_address);
}

fn is_attached(policy: &Value, target: &Value) -> bool {
    ForeignPolicy::read(policy)
        .is_some_and(|policy| policy.list_sections(text(target, "kind"), target).next().is_some())
}

/// Whether a SecurityPolicy of a route or of its Gateways has rules for client addresses.
pub(crate) fn checks_sources(contents: &Contents, route: &Value) -> bool {
    let policies = contents.iter_all().map(|(_, policy)| policy);
    let mut restricting = policies.filter(|policy| {
        let mut rules = items(&policy["spec"]["authorization"], "rules").iter();
        rules.any(|rule| !rule["principal"]["clientCIDRs"].is_null())
    });
    restricting.any(|policy| {
        list_gateways(contents, route).chain([route]).any(|target| is_attached(policy, target))
    })
}

/// Translates the Service of an EnvoyProxy. Returns `None` for other parameters, and for a setting that has no
/// translation and may keep the address private.
fn read_parameters(contents: &Contents, reference: &Value, namespace: &str) -> Option<Annotations> {
    let (_, parameters) = contents.iter_all().find(|(key, object)| {
        object["kind"] == "EnvoyProxy"
            && reference["kind"] == "EnvoyProxy"
            && [&key.namespace, &key.name] == [namespace, text(reference, "name")]
    })?;
    let service = &parameters["spec"]["provider"]["kubernetes"]["envoyService"];
    let mut annotations = Annotations::new();
    let mut set =
        |name: &str, value: &str| drop(annotations.insert(name.to_owned(), value.to_owned()));
    for (field, value) in service.as_object().into_iter().flatten() {
        match (field.as_str(), value.as_str()) {
            ("type", Some(service_type @ ("LoadBalancer" | "ClusterIP"))) => {
                set(SERVICE_TYPE, service_type);
            }
            ("loadBalancerIP", Some(address)) => set(ADDRESSES, address),
            ("loadBalancerSourceRanges", _) => {
                let ranges: Vec<&str> =
                    items(service, field).iter().filter_map(Value::as_str).collect();
                set(SOURCE_RANGES, &ranges.join(","));
            }
            ("annotations", _) => {
                for (name, value) in value.as_object().into_iter().flatten() {
                    if ADDRESS_ANNOTATIONS.contains(&name.as_str()) {
                        set(ADDRESSES, value.as_str()?);
                    } else if POOL_ANNOTATIONS.contains(&name.as_str()) {
                        set(ADDRESS_POOL, value.as_str()?);
                    } else if !name.starts_with("external-dns.") {
                        return None;
                    }
                }
            }
            ("allocateLoadBalancerNodePorts" | "externalTrafficPolicy" | "name", _) => {}
            _ => return None,
        }
    }
    Some(annotations)
}

/// Adapts the imported Gateways of the classes that the gateway takes over.
pub(crate) fn adapt_all(contents: &mut Contents, takeovers: &[Takeover], findings: &mut Findings) {
    for takeover in takeovers {
        for key in takeover.routes.iter().filter(|key| key.resource == GATEWAYS) {
            let mut gateway = contents.objects[key].clone();
            let changes = [
                replace_parameters(contents, &mut gateway),
                map_ports(&takeover.public_ports, &mut gateway),
            ];
            for change in changes.into_iter().flatten() {
                findings.add(Verdict::Changed, key, format!("{change}, which belongs in Git too"));
            }
            contents.objects.insert(key.clone(), gateway);
        }
    }
}

/// Parameters that cannot be translated stay, and close the Gateway.
fn replace_parameters(contents: &Contents, gateway: &mut Value) -> Option<String> {
    let reference = &gateway["spec"]["infrastructure"]["parametersRef"];
    let mut annotations = read_parameters(contents, reference, object::namespace(gateway))?;
    annotations.entry(SERVICE_TYPE.to_owned()).or_insert_with(|| "LoadBalancer".to_owned());
    let infrastructure = object::ensure_map(&mut gateway["spec"]["infrastructure"]);
    infrastructure.remove("parametersRef");
    let change = format!(
        "spec.infrastructure has the annotations {} in place of its parametersRef",
        json!(annotations)
    );
    let present = object::ensure_map(infrastructure.entry("annotations").or_insert(Value::Null));
    for (name, value) in annotations {
        present.entry(name).or_insert(value.into());
    }
    Some(change)
}

/// Traefik's listeners name the ports of its pod, and not those that clients use.
fn map_ports(public_ports: &BTreeMap<u64, u64>, gateway: &mut Value) -> Option<String> {
    let mut changes = Vec::new();
    for listener in gateway.pointer_mut("/spec/listeners")?.as_array_mut()? {
        let Some((private, public)) =
            listener["port"].as_u64().and_then(|port| public_ports.get_key_value(&port))
        else {
            continue;
        };
        if private != public {
            listener["port"] = json!(public);
            changes.push(format!("{public} in place of {private}"));
        }
    }
    changes.dedup();
    (!changes.is_empty()).then(|| {
        format!("its listeners have the ports of Traefik's Service ({})", changes.join(", "))
    })
}
