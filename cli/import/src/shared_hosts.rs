//! Hosts that several Ingresses serve together. Other controllers merge them, whatever their namespaces. Does no I/O.

use std::collections::BTreeSet;

use podium_restore::{IMPORTED_FROM, Objects, format_key};
use podium_types::gateway::annotations::find_nginx;
use podium_types::gateway::hosts;
use podium_types::kind::resources;
use podium_types::kinds::networking::ingress::class_of;
use podium_types::object::{items, text};
use podium_types::{ObjectKey, object};
use serde_json::Value;

use crate::classes::{ImportChoices, Takeover};
use crate::controller::{TRAEFIK_GROUPS, read_controller};
use crate::findings::{Findings, Verdict};
use crate::source::Contents;

/// The gateway orders paths by their length instead.
const PRIORITY: &str = "traefik.ingress.kubernetes.io/router.priority";
const SHARED_WITH: &str = "gateway.podium.dev/shared-with";

/// Annotates each Ingress that the gateway takes over with the other namespaces whose imported Ingresses use its hosts,
/// so that the gateway lets them share these hosts.
pub(crate) fn share(
    contents: &mut Contents,
    existing: &Objects,
    takeovers: &[Takeover],
    findings: &mut Findings,
) {
    let taken_over_keys = takeovers
        .iter()
        .flat_map(|takeover| &takeover.routes)
        .filter(|key| key.resource == resources::INGRESSES);
    let imported_earlier = existing.iter().filter(|(key, ingress)| {
        key.resource == resources::INGRESSES
            && object::annotation(ingress, IMPORTED_FROM).is_some()
            && contents.others.contains_key(key)
    });
    let ingresses = taken_over_keys
        .clone()
        .map(|key| &contents.objects[key])
        .chain(imported_earlier.map(|(_, ingress)| ingress));
    let hosts_with_namespace: BTreeSet<(String, String)> = ingresses
        .flat_map(|ingress| {
            hosts(ingress)
                .into_iter()
                .map(|host| (host.to_owned(), object::namespace(ingress).to_owned()))
        })
        .collect();
    for key in taken_over_keys {
        let Some(ingress) = contents.objects.get_mut(key) else { continue };
        let own_hosts = hosts(ingress);
        let shared_hosts = hosts_with_namespace.iter().filter(|(host, namespace)| {
            *namespace != key.namespace && own_hosts.iter().any(|pattern| covers(pattern, host))
        });
        let namespaces: BTreeSet<&str> =
            shared_hosts.map(|(_, namespace)| namespace.as_str()).collect();
        if !namespaces.is_empty() && object::annotation(ingress, SHARED_WITH).is_none() {
            let names = Vec::from_iter(namespaces).join(",");
            object::set_annotation(ingress, SHARED_WITH, Some(&names));
            findings.add(
                Verdict::Changed,
                key,
                format!("it gets the annotation {SHARED_WITH}={names}"),
            );
        }
    }
}

/// Reports each imported route that would get the requests of another route for the same host, because that other route
/// is not imported, loses its priority or loses its aliases. The other route counts even without annotations: the
/// controller's settings may restrict it, or it may be the login of other routes.
pub(crate) fn check(
    contents: &Contents,
    existing: &Objects,
    choices: ImportChoices<'_>,
    takeovers: &[Takeover],
    findings: &mut Findings,
) {
    let is_imported = |key: &ObjectKey| contents.objects.contains_key(key) && !choices.skips(key);
    let routes: Vec<_> = contents
        .iter_all()
        .map(|(key, route)| (key, route, list_hosts(key, route)))
        .filter(|(.., hosts)| !hosts.is_empty())
        .collect();
    let is_taken_over =
        |key: &ObjectKey| takeovers.iter().any(|takeover| takeover.routes.contains(key));
    let find_controller = |route: &Value| {
        contents
            .find(&ObjectKey::new(resources::INGRESS_CLASSES, "", class_of(route)?))
            .map(read_controller)
    };
    for (other_key, other, other_hosts) in &routes {
        let is_served = is_imported(other_key) || existing.contains_key(other_key);
        // The gateway ignores aliases, so their requests go to other routes too.
        let aliases =
            if !is_served || is_taken_over(other_key) { list_aliases(other) } else { Vec::new() };
        if !aliases.is_empty() {
            findings.refused_routes.insert((*other_key).clone());
        }
        let has_own_priority = other_key.resource != resources::INGRESSES
            || object::annotation(other, PRIORITY).is_some();
        for (key, route, host_patterns) in
            routes.iter().filter(|(key, ..)| key != other_key && is_imported(key))
        {
            let loses_requests = !is_served || (has_own_priority && is_taken_over(key));
            let lost_hosts: &[&str] = if loses_requests { other_hosts } else { &[] };
            let is_catch_all = key.namespace == other_key.namespace && host_patterns.contains(&"");
            let captures = |host: &str| {
                is_catch_all || host_patterns.iter().any(|pattern| covers(pattern, host))
            };
            let Some(host) = lost_hosts.iter().chain(&aliases).find(|host| captures(host)) else {
                continue;
            };
            let may_share_controller = match (find_controller(other), find_controller(route)) {
                (Some(other_controller), Some(controller)) => other_controller == controller,
                _ => true,
            };
            if may_share_controller {
                let name = format!("{} in {}", format_key(other_key), other_key.namespace);
                findings.add(Verdict::Unprotected, key, format!("it may get the requests to {host} of {name}, which would not be served as before, and may be restricted or be a login"));
            }
        }
    }
}

fn list_aliases(ingress: &Value) -> Vec<&str> {
    let aliases = find_nginx(ingress, "server-alias").unwrap_or_default();
    aliases.split([',', ' ']).filter(|name| !name.is_empty()).collect()
}

fn covers(pattern: &str, host: &str) -> bool {
    pattern == host || pattern.strip_prefix('*').is_some_and(|domain| host.ends_with(domain))
}

/// Lists the hosts in the rules of an Ingress or an IngressRoute.
fn list_hosts<'a>(key: &ObjectKey, route: &'a Value) -> Vec<&'a str> {
    if key.resource == resources::INGRESSES {
        return items(&route["spec"], "rules").iter().map(|rule| text(rule, "host")).collect();
    }
    if !TRAEFIK_GROUPS.contains(&&*key.resource.group) {
        return Vec::new();
    }
    let rules = items(&route["spec"], "routes").iter();
    let quoted = rules.flat_map(|rule| text(rule, "match").split(['`', '"']).skip(1).step_by(2));
    quoted.filter(|word| !word.starts_with('/')).collect()
}
