//! Random mixes of Ingresses, routes, Gateways, classes and namespaces, compared with a model of what their authors mean.
//!
//! The model knows nothing of listeners' precedence, ranks or blocking rules. Every access rule refuses the test's client.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;

use crate::cluster::key;
use crate::fixture::Fixture;

const SEEDS: u64 = 60;
const HOSTS: [&str; 2] = ["a.org", "b.org"];
const PORTS: [u64; 3] = [80, 8080, 443];
const NODES: &str = "nodes";
const EXPRESSION: &str = "/.*";
/// Each path as it is sent, and as a backend may read it.
const REQUESTS: [(&str, &str); 6] = [
    ("/", "/"),
    ("/admin/users", "/admin/users"),
    ("/admin/public/a", "/admin/public/a"),
    ("/admin%2Fusers", "/admin/users"),
    ("//%61dmin", "/admin"),
    ("/admin;a/users", "/admin/users"),
];

#[derive(Debug)]
struct Gateway {
    /// The name of its Service, or [`NODES`].
    address: String,
    ports: Vec<u64>,
    is_restricted: bool,
    /// Whether it is known to admit only private networks.
    is_private: bool,
}

/// An Ingress or an HTTPRoute.
#[derive(Debug)]
struct Rule {
    namespace: &'static str,
    host: &'static str,
    path: &'static str,
    is_restricted: bool,
    /// Whether only the annotation of an Ingress restricts it, which other classes do not follow.
    is_annotated: bool,
    /// `None` for an Ingress.
    gateway: Option<usize>,
    address: String,
    ports: Vec<u64>,
}

#[derive(Debug, Default)]
struct Model {
    gateways: Vec<Gateway>,
    /// The oldest first.
    rules: Vec<Rule>,
}

fn pick<T: Copy>(rng: &mut StdRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

impl Rule {
    fn matches(&self, path: &str) -> bool {
        ["/", EXPRESSION].contains(&self.path)
            || path == self.path
            || path.starts_with(&format!("{}/", self.path))
    }

    fn is_narrower_than(&self, other: &Self) -> bool {
        self.path != EXPRESSION && self.path.len() > other.path.len()
    }
}

fn put_policy(
    rig: &mut Fixture,
    rng: &mut StdRng,
    namespace: &str,
    kind: &str,
    name: &str,
) -> &'static str {
    let policy_kind = if kind == "Ingress" {
        "AccessPolicy"
    } else {
        pick(rng, &["AccessPolicy", "SecurityPolicy"])
    };
    let spec =
        json!({"targetRefs": [{"kind": kind, "name": name}], "allowedSources": ["10.0.0.0/8"]});
    rig.objects.put(
        key(policy_kind, &format!("{namespace}/{name}")),
        json!({"kind": policy_kind, "spec": spec}),
    );
    policy_kind
}

impl Model {
    fn add_gateway(&mut self, rig: &mut Fixture, rng: &mut StdRng) {
        let name = format!("g{}", self.gateways.len());
        let ports: Vec<u64> =
            PORTS.into_iter().filter(|port| *port == 80 || rng.random_bool(0.6)).collect();
        let listeners = ports.iter().map(|port| {
            let mut listener = json!({"name": format!("p{port}"), "port": port, "protocol": "HTTP", "allowedRoutes": {"namespaces": {"from": "All"}}});
            if *port == 443 {
                listener["protocol"] = json!("HTTPS");
                listener["tls"] = json!({"certificateRefs": [{"name": "tls"}]});
            }
            listener
        });
        let mut spec =
            json!({"gatewayClassName": "podium", "listeners": listeners.collect::<Vec<_>>()});
        let request = rng.random_range(0..6);
        match request {
            0 => spec["gatewayClassName"] = json!("private"),
            1 => {
                spec["infrastructure"] = json!({"annotations": {"metallb.io/address-pool": "lan"}});
            }
            2 => spec["addresses"] = json!([{"value": "192.0.2.9"}]),
            _ => {}
        }
        rig.objects.put(key("Gateway", &format!("edge/{name}")), json!({"spec": spec}));
        let is_restricted = rng.random_bool(0.15);
        let is_private =
            is_restricted && put_policy(rig, rng, "edge", "Gateway", &name) == "AccessPolicy";
        let address = if request < 3 { format!("gateway-edge--{name}") } else { NODES.to_owned() };
        self.gateways.push(Gateway { address, ports, is_restricted, is_private });
    }

    fn add_rule(&mut self, rig: &mut Fixture, rng: &mut StdRng) {
        let name = format!("r{}", self.rules.len());
        let (namespace, service) = pick(rng, &[("infra", "v1"), ("infra", "v1"), ("other", "web")]);
        let (host, is_restricted) = (pick(rng, &["a.org", "a.org", "b.org"]), rng.random_bool(0.4));
        let path = pick(rng, &["/", "/", "/admin", "/admin", "/admin/public"]);
        let mut rule = Rule {
            namespace,
            host,
            path,
            is_restricted,
            is_annotated: false,
            gateway: None,
            address: NODES.to_owned(),
            ports: vec![80, 443],
        };
        let (kind, mut object) = if rng.random_bool(0.4) {
            let class = pick(rng, &["podium", "podium", "private"]);
            if class == "private" {
                rule.address = "gateway-class-private".to_owned();
            }
            let backend = json!({"service": {"name": service, "port": {"number": 8080}}});
            let paths = json!([{"pathType": "Prefix", "path": path, "backend": backend}]);
            let tls = if rng.random_bool(0.5) {
                json!([{"hosts": [host], "secretName": "tls"}])
            } else {
                json!([])
            };
            let annotations =
                json!({"gateway.podium.dev/response-headers": format!("x-rule: {name}")});
            (
                "Ingress",
                json!({"metadata": {"annotations": annotations}, "spec": {"ingressClassName": class, "tls": tls, "rules": [{"host": host, "http": {"paths": paths}}]}}),
            )
        } else {
            let index = rng.random_range(0..self.gateways.len());
            let gateway = &self.gateways[index];
            let mut parent = json!({"name": format!("g{index}"), "namespace": "edge"});
            (rule.gateway, rule.address, rule.ports) =
                (Some(index), gateway.address.clone(), gateway.ports.clone());
            if rng.random_bool(0.5) {
                rule.ports = vec![pick(rng, &gateway.ports)];
                parent["port"] = json!(rule.ports[0]);
            }
            let mut matcher = json!({"value": path});
            if !is_restricted && rng.random_bool(0.2) {
                rule.path = EXPRESSION;
                matcher = json!({"type": "RegularExpression", "value": EXPRESSION});
            }
            let filter = json!({"type": "ResponseHeaderModifier", "responseHeaderModifier": {"set": [{"name": "x-rule", "value": name}]}});
            let rules = json!([{"matches": [{"path": matcher}], "filters": [filter], "backendRefs": [{"name": service, "port": 8080}]}]);
            (
                "HTTPRoute",
                json!({"spec": {"parentRefs": [parent], "hostnames": [host], "rules": rules}}),
            )
        };
        if is_restricted && rng.random_bool(0.4) {
            rule.is_annotated = rule.gateway.is_none();
            object["metadata"]["annotations"]["nginx.ingress.kubernetes.io/allowlist-source-range"] =
                json!("192.0.2.0/24");
        } else if is_restricted {
            put_policy(rig, rng, namespace, kind, &name);
        }
        rig.objects.put(key(kind, &format!("{namespace}/{name}")), object);
        self.rules.push(rule);
    }

    /// Checks which rule served a request, if any did. Returns the name of what it has checked.
    fn check(
        &self,
        (address, port, host): (&str, u64, &str),
        (sent, path): (&str, &str),
        served: Option<&Rule>,
    ) -> Result<&'static str, &'static str> {
        let Some(first) = self.rules.iter().find(|rule| rule.host == host) else {
            return if served.is_none() {
                Ok("unknown host")
            } else {
                Err("a rule serves another host")
            };
        };
        let is_owners = |rule: &Rule| rule.namespace == first.namespace;
        let is_behind_policy =
            |rule: &Rule| rule.gateway.is_some_and(|index| self.gateways[index].is_restricted);
        let matching: Vec<&Rule> = self
            .rules
            .iter()
            .filter(|rule| rule.address == address && rule.host == host && rule.matches(path))
            .collect();
        let mut protecting = matching.iter().filter(|rule| rule.is_restricted && is_owners(rule));
        // A namespace that does not own the host can restrict only its own routes.
        let may_stop = |protected: &Rule, wider: &Rule| {
            is_owners(protected)
                || (protected.namespace == wider.namespace && protected.gateway.is_some())
        };
        let stops_any = |protected: &Rule| {
            matching.iter().any(|wider| !wider.is_restricted && may_stop(protected, wider))
        };
        let mut elsewhere = self.rules.iter().filter(|rule| {
            let is_below_root = !["/", EXPRESSION].contains(&rule.path);
            let is_private = rule.gateway.is_some_and(|index| self.gateways[index].is_private);
            (rule.is_restricted || is_private)
                && rule.host == host
                && is_below_root
                && rule.matches(path)
        });
        let Some(rule) = served else {
            let has_owners_twin = |rule: &Rule| {
                matching.iter().any(|other| {
                    is_owners(other) && other.path == rule.path && other.ports.contains(&port)
                })
            };
            let may_refuse = |rule: &&Rule| {
                (rule.is_restricted && is_owners(rule))
                    || (rule.ports.contains(&port)
                        && (is_owners(rule) || !has_owners_twin(rule))
                        && (rule.is_restricted || is_behind_policy(rule)))
            };
            let needs_https = |rule: &&Rule| {
                is_behind_policy(rule)
                    && rule.ports.contains(&443)
                    && port != 443
                    && stops_any(rule)
            };
            if matching.iter().any(|rule| may_refuse(rule) || needs_https(rule))
                || elsewhere.any(|rule| is_owners(rule) || stops_any(rule))
            {
                return Ok("refused");
            }
            let is_due = sent == path
                && port != 443
                && matching.iter().any(|rule| is_owners(rule) && rule.ports.contains(&port));
            return if is_due { Err("the owner's open path is not served") } else { Ok("no rule") };
        };
        let is_published_here = |protected: &Rule| {
            let is_twin = |other: &&&Rule| other.path == protected.path && !other.is_restricted;
            matching.iter().filter(is_twin).any(|twin| {
                twin.ports.contains(&port)
                    && !is_behind_policy(twin)
                    && twin.namespace == rule.namespace
            })
        };
        if rule.address != address || rule.host != host {
            Err("a rule answers at another address or host")
        } else if rule.is_restricted || is_behind_policy(rule) {
            Err("a restricted rule is served")
        } else if !is_owners(rule) && (rule.gateway.is_none() || first.gateway.is_none()) {
            Err("another namespace serves the host")
        } else if protecting.any(|protected| !rule.is_narrower_than(protected) || !is_owners(rule))
        {
            Err("a wider rule or another namespace serves a restricted path")
        } else if elsewhere.any(|protected| {
            let is_other_class = protected.is_annotated && rule.gateway.is_none();
            let is_exempt = is_other_class || is_published_here(protected);
            may_stop(protected, rule) && !is_exempt && !rule.is_narrower_than(protected)
        }) {
            Err("a wider rule serves a path that is restricted on another address")
        } else {
            Ok("served")
        }
    }
}

#[tokio::test]
async fn no_refused_request_is_served_and_no_private_route_answers_elsewhere() {
    let rig = &mut Fixture::new().await;
    for namespace in ["edge", "infra", "other"] {
        rig.secret(&format!("{namespace}/tls"), "a.org b.org");
    }
    let private = "metadata: {annotations: {podium.dev/address-pool: lan}}";
    rig.apply(
        "GatewayClass",
        "private",
        &format!("{{{private}, spec: {{controllerName: podium.dev/gateway}}}}"),
    );
    rig.apply(
        "IngressClass",
        "private",
        &format!("{{{private}, spec: {{controller: podium.dev/gateway}}}}"),
    );
    let initial = rig.objects.all.clone();
    let mut counts = BTreeMap::<&str, usize>::new();
    let seeds = std::env::var("PODIUM_CASES").map_or(SEEDS, |count| count.parse().unwrap());
    for seed in 0..seeds {
        let (rng, mut model) = (&mut StdRng::seed_from_u64(seed), Model::default());
        rig.objects.all.clone_from(&initial);
        (0..rng.random_range(1..4)).for_each(|_| model.add_gateway(rig, rng));
        (0..rng.random_range(3..9)).for_each(|_| model.add_rule(rig, rng));
        rig.settle();
        let mut addresses = BTreeMap::from([(NODES, PORTS.map(|port| (port, port)).into())]);
        let own = model
            .gateways
            .iter()
            .map(|gateway| gateway.address.as_str())
            .filter(|name| *name != NODES);
        addresses.extend(
            own.chain(["gateway-class-private"]).map(|service| (service, rig.expose(service))),
        );
        let entry_points = addresses.iter().flat_map(|(address, ports)| {
            ports.iter().map(move |(port, local)| (*address, *port, *local))
        });
        for ((address, port, local_port), host) in
            entry_points.flat_map(|entry| HOSTS.map(|host| (entry, host)))
        {
            let origin =
                format!("http{}://{host}:{local_port}", if port == 443 { "s" } else { "" });
            let mut connection = rig.connect(&origin, false).await.ok();
            for request in REQUESTS {
                let response = match &mut connection {
                    Some(connection) => {
                        connection.ask(&format!("{origin}{}", request.0), "").await.ok()
                    }
                    None => None,
                };
                let served = response.filter(|response| response.headers.contains_key("backend"));
                let rule = served.map(|response| {
                    &model.rules[response.headers["x-rule"].to_str().unwrap()[1..]
                        .parse::<usize>()
                        .unwrap()]
                });
                let outcome = model.check((address, port, host), request, rule);
                let outcome = outcome.unwrap_or_else(|fault| panic!("seed {seed}: {fault}: {address} {port} {host} {request:?} by {rule:?} in {model:?}"));
                *counts.entry(outcome).or_default() += 1;
            }
        }
    }
    println!("{counts:?}");
    assert!(counts["served"] > 300 && counts["refused"] > 300, "{counts:?}");
}
