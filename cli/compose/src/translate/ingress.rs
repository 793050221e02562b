//! `x-podium.ingress`, which takes the place of the labels that a proxy reads from Docker's socket.

use podium_types::k8s::api::networking::v1::{
    HTTPIngressPath, HTTPIngressRuleValue, Ingress, IngressBackend, IngressRule,
    IngressServiceBackend, IngressSpec, IngressTLS, ServiceBackendPort,
};
use podium_types::names::dns_subdomain;

use super::pod::PodBuilder;
use super::ports::ServicePorts;
use super::section::Section;
use super::{Context, names};
use crate::error::ErrorKind;

/// The IngressClass of the gateway, which the service's NetworkPolicy admits.
const CLASS: &str = "podium";

/// Adds a service's Ingress, and exposes its port. `extension` is the service's `x-podium`.
pub(super) fn configure(
    context: &Context<'_>,
    service: &Section<'_>,
    extension: Option<&Section<'_>>,
    ports: &mut ServicePorts,
    pod: &mut PodBuilder<'_>,
) {
    let Some(ingress) = extension.and_then(|extension| extension.section("ingress")) else {
        return check_proxy_labels(service, ports);
    };
    let hosts = read_hosts(&ingress);
    let secret = ingress.text("tls_secret");
    let has_tls = ingress.flag("tls") != Some(false);
    let Some(port) = choose_port(&ingress, ports) else { return };
    ports.exposed.insert((port, "TCP".to_owned()));
    let name = pod.name();
    let mut metadata = context.service_metadata(&name, pod.service);
    let switches = [(names::HTTPS_ONLY, has_tls), (names::ACME, has_tls && secret.is_none())];
    let enabled = switches.into_iter().filter(|(_, is_on)| *is_on);
    metadata.annotations =
        Some(enabled.map(|(key, _)| (key.to_owned(), "true".to_owned())).collect());
    let secret_name = secret.or_else(|| Some(format!("{name}-tls")));
    let spec = IngressSpec {
        ingress_class_name: Some(CLASS.to_owned()),
        rules: Some(hosts.iter().map(|host| build_rule(host, &name, port)).collect()),
        tls: has_tls.then(|| vec![IngressTLS { hosts: Some(hosts), secret_name }]),
        default_backend: None,
    };
    pod.objects.push(Ingress { metadata, spec: Some(spec), status: None }.into());
}

/// Reads `host`, which is one name or a list.
fn read_hosts(ingress: &Section<'_>) -> Vec<String> {
    let is_list = !ingress.node.items_at("host").is_empty();
    let mut hosts =
        if is_list { ingress.texts("host") } else { Vec::from_iter(ingress.text("host")) };
    if hosts.is_empty() {
        ingress.fail(ErrorKind::Missing("host"));
    }
    for host in &mut hosts {
        host.make_ascii_lowercase();
        if !dns_subdomain(host.trim_start_matches("*.")).is_empty() {
            ingress.report.fail(
                ingress.locate("host").invalid(host, "a host name such as `app.example.org`"),
            );
        }
    }
    hosts
}

/// Returns `port`, or else the service's only TCP port.
fn choose_port(ingress: &Section<'_>, ports: &ServicePorts) -> Option<i32> {
    if ingress.node.get("port").is_some() {
        let port = ingress
            .parse("port", "a port", |text| text.parse::<u16>().ok().filter(|port| *port > 0));
        return port.map(i32::from);
    }
    let mut targets = ports.list_targets();
    targets.retain(|(_, protocol)| protocol == "TCP");
    if targets.len() != 1 {
        ingress.fail(ErrorKind::Missing("port"));
    }
    targets.pop_first().map(|(port, _)| port)
}

fn build_rule(host: &str, service: &str, port: i32) -> IngressRule {
    let port = Some(ServiceBackendPort { number: Some(port), name: None });
    let service = Some(IngressServiceBackend { name: service.to_owned(), port });
    let path = HTTPIngressPath {
        backend: IngressBackend { service, resource: None },
        path: Some("/".to_owned()),
        path_type: "Prefix".to_owned(),
    };
    IngressRule {
        host: Some(host.to_owned()),
        http: Some(HTTPIngressRuleValue { paths: vec![path] }),
    }
}

/// Refuses a service whose only way in is a route in labels. They are not translated, because the proxy's own
/// configuration may add a login or limit the clients.
fn check_proxy_labels(service: &Section<'_>, ports: &ServicePorts) {
    let deploy = service.node.get("deploy");
    for labels in
        [Some(service.node), deploy].into_iter().flatten().filter_map(|node| node.get("labels"))
    {
        let is_route = |key: &str| {
            key == "caddy"
                || (key.starts_with("traefik.") && key.to_ascii_lowercase().ends_with(".rule"))
        };
        let is_enabled = labels.text_at("traefik.enable").is_none_or(|flag| flag != "false");
        let route = labels.entries().find(|(key, _)| is_route(key)).filter(|_| is_enabled);
        let message = "no proxy can read these labels, because the machines run no Docker daemon. Give the service \
            `x-podium: {ingress: {host: NAME, port: PORT}}`, and an AccessPolicy for any login that the proxy added; or \
            remove the labels, and name the service in the proxy's own configuration";
        match route {
            Some((_, label)) if ports.published.is_empty() => {
                service.report.reject_difference(&label.location, message.to_owned());
            }
            _ if labels.entries().any(|(key, _)| key.starts_with("traefik.")) => {
                service.report.warn(&labels.location, message);
            }
            _ => {}
        }
    }
}
