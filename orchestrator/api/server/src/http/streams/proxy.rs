//! Proxy subresource of pods, Services and nodes: `…/pods/[http:|https:]NAME[:PORT]/proxy/PATH`.
//!
//! ```text
//!  authorize ── target ──┬─► a pod ─────────────────────────┐
//!                        ├─► a Service ── its endpoints ────┴─► [`exchange`] ── PodStreams::connect_to_pod_ip ──► the pod
//!                        └─► a node ── [`node`]
//! ```
//!
//! A request can reach only the named pod, or a pod in the Service's namespace. The address comes from the pod's node,
//! because users can write the Pod object. A host-network pod is reached at the node's address, never its loopback.

pub(in crate::http) mod exchange;
pub(in crate::http) mod html_rewrite;
mod link_rewrite;
mod node;
mod tls;

use std::net::IpAddr;

use http::{HeaderValue, Method, Request};
use hyper::body::Incoming;
use podium_types::resource::Action;
use podium_types::{kind::resources, object};
use serde_json::Value;

use crate::authentication::User;
use crate::authorization::Subject;
use crate::host_traits::{IdSource as _, SystemIds};
use crate::http::response::{self, Reply};
use crate::http::route::ResourcePath;
use crate::http::{RequestContext, Server, request_body};
use crate::pipeline::{ListOptions, ServedObject, Target};
use crate::service_endpoints;
use crate::status::Status;

use exchange::ProxyRoute;

/// A proxy target: `name`, `name:port` or `scheme:name:port`.
#[derive(Debug, PartialEq, Eq)]
struct ProxyTarget<'a> {
    tls: bool,
    name: &'a str,
    /// A port number, or the name of a Service port. Empty if the request specifies no port.
    port: &'a str,
}

impl<'a> ProxyTarget<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let parts: Vec<&str> = text.split(':').collect();
        let (scheme, name, port) = match parts.as_slice() {
            [name] => ("http", *name, ""),
            [name, port] => ("http", *name, *port),
            [scheme, name, port] => (*scheme, *name, *port),
            _ => return None,
        };
        let is_valid = matches!(scheme, "http" | "https") && !name.is_empty();
        is_valid.then_some(Self { tls: scheme == "https", name, port })
    }
}

/// A port of a pod.
struct PodPort {
    pod: Value,
    port: u16,
    tls: bool,
}

/// The backend of a proxied request.
enum ProxyBackend<'a> {
    Pod(PodPort),
    /// The node of this name.
    Node(&'a str),
}

impl Server {
    /// Proxies a request to a pod, or serves it from a node's kubelet API.
    pub(in crate::http) async fn handle_proxy(
        &self,
        context: &RequestContext<'_>,
        path: &ResourcePath,
        request: Request<Incoming>,
    ) -> Result<Reply, Status> {
        let backend = match self.resolve_backend(context, path).await {
            Ok(backend) => backend,
            Err(status) => {
                let time = self.clients.limits.refused_body;
                request_body::discard(request.into_body(), context.user, time).await;
                return Err(status);
            }
        };
        let (prefix, rest) = path.split(context.path);
        match backend {
            ProxyBackend::Node(name) => self.serve_kubelet_api(context, name, rest, request).await,
            ProxyBackend::Pod(_) if rest.is_empty() && is_page_load(context) => {
                redirect(&prefix, request.uri().query())
            }
            ProxyBackend::Pod(endpoint) => {
                let client = request.extensions().get::<IpAddr>().copied();
                let route = ProxyRoute { prefix, rest, client, memory: context.memory };
                exchange::proxy_to_pod(&*self.streams, endpoint, route, request).await
            }
        }
    }

    /// Authorizes the request and resolves its backend.
    async fn resolve_backend<'a>(
        &self,
        context: &RequestContext<'_>,
        path: &'a ResourcePath,
    ) -> Result<ProxyBackend<'a>, Status> {
        let verb = verb(context.method).ok_or_else(Status::method_not_allowed_on_path)?;
        if !self.may_scrape(context, path, verb).await {
            // As in Kubernetes, the authorized name includes scheme and port, so a role can allow one port of one pod.
            self.pipeline.authorize_target(context.user, verb, &path.target()).await?;
        }
        let destination = ProxyTarget::parse(&path.name).ok_or_else(|| {
            let kind = &path.resource.definition.names.singular;
            Status::bad_request(format!("invalid {kind} request {:?}", path.name))
        })?;
        let target = Target { name: destination.name, subresource: None, ..path.target() };
        let object = self.pipeline.object(&target).await?;
        self.admit_connection(context, path, "").await?;
        match path.subresource.as_ref().map(|part| part.action) {
            Some(Action::NodeProxy) => {
                node::check_port(&destination)?;
                Ok(ProxyBackend::Node(destination.name))
            }
            Some(Action::ServiceProxy) => {
                Ok(ProxyBackend::Pod(self.service_endpoint(&object, &destination).await?))
            }
            _ => Ok(ProxyBackend::Pod(pod_endpoint(object, &destination)?)),
        }
    }

    /// Authorizes a node proxy request by its specific subresource, such as `nodes/metrics`, as the kubelet does.
    /// Granting `nodes/proxy` instead would also expose all pod logs.
    async fn may_scrape(
        &self,
        context: &RequestContext<'_>,
        path: &ResourcePath,
        verb: &str,
    ) -> bool {
        let is_node = path
            .subresource
            .as_ref()
            .is_some_and(|subresource| subresource.action == Action::NodeProxy);
        let resource = &*path.resource;
        let name = path.name.as_str();
        let Some(subresource) = node::subresource(path.split(context.path).1) else { return false };
        let subject = Subject::Object { resource, subresource, namespace: "", name };
        is_node && self.pipeline.authorize(context.user, verb, subject).await.is_ok()
    }

    /// Picks a ready pod of a Service. EndpointSlices are untrusted: the pod must be in the Service's namespace and
    /// have the listed address.
    async fn service_endpoint(
        &self,
        service: &Value,
        destination: &ProxyTarget<'_>,
    ) -> Result<PodPort, Status> {
        let namespace = object::namespace(service);
        let name = object::name(service);
        let port = service_endpoints::port_name(service, destination.port)?;
        let options = ListOptions {
            label_selector: format!("kubernetes.io/service-name={name}"),
            resource_version: Some(0),
            ..ListOptions::default()
        };
        let slices = self.pipeline.collection(&resources::ENDPOINT_SLICES, namespace)?;
        let proxy = User::system("service-proxy");
        let slices = self.pipeline.list(&proxy, &slices, &options).await?;
        let slices: Vec<Value> = slices.items.iter().map(ServedObject::value).collect();
        let mut ready = service_endpoints::ready(&slices, port, namespace);
        if let Some(first) = SystemIds.random().checked_rem(ready.len() as u128) {
            ready.rotate_left(first as usize);
        }
        let pods = self.pipeline.collection(&resources::PODS, namespace)?;
        for endpoint in ready {
            let pod = self.pipeline.object(&Target { name: endpoint.pod, ..pods.clone() }).await;
            if let Ok(pod) = pod
                && service_endpoints::has_address(&pod, endpoint.address)
            {
                return Ok(PodPort { pod, port: endpoint.port, tls: destination.tls });
            }
        }
        Err(Status::service_unavailable(format!("no endpoints available for service {name:?}")))
    }
}

/// Maps a method to its authorization verb. `None` for methods that are not proxied.
fn verb(method: &Method) -> Option<&'static str> {
    Some(match *method {
        Method::GET | Method::HEAD => "get",
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        // Kubernetes has no verb for OPTIONS, so it requires permission for all verbs.
        Method::OPTIONS => "",
        _ => return None,
    })
}

/// Selects the requested port, else the pod's first declared port, else the scheme's default.
fn pod_endpoint(pod: Value, destination: &ProxyTarget<'_>) -> Result<PodPort, Status> {
    let declared = || {
        let containers = object::list_at(&pod, &["spec", "containers"]);
        let first =
            containers.iter().find_map(|container| object::list_at(container, &["ports"]).first());
        first.and_then(|port| object::i64_at(port, &["containerPort"]))
    };
    let port = match destination.port {
        "" => u16::try_from(declared().unwrap_or(if destination.tls { 443 } else { 80 })).ok(),
        port => port.parse().ok(),
    };
    let port = port.filter(|port| *port > 0).ok_or_else(|| {
        Status::bad_request(format!("{:?} is not a port number", destination.port))
    })?;
    if object::str_at(&pod, &["spec", "nodeName"]).unwrap_or_default().is_empty() {
        let name = object::name(&pod);
        return Err(Status::bad_request(format!("pod {name} does not have a host assigned")));
    }
    Ok(PodPort { pod, port, tls: destination.tls })
}

/// Returns true for page loads, whose relative links need a trailing slash after the proxy root.
fn is_page_load(context: &RequestContext<'_>) -> bool {
    matches!(*context.method, Method::GET | Method::HEAD) && !exchange::upgrades(context.headers)
}

fn redirect(prefix: &str, query: Option<&str>) -> Result<Reply, Status> {
    let query = query.map(|query| format!("?{query}")).unwrap_or_default();
    let location = HeaderValue::from_str(&format!("{prefix}/{query}")).map_err(Status::internal)?;
    let mut reply = response::empty(301);
    reply.headers_mut().insert(http::header::LOCATION, location);
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn proxy_target_parses_scheme_and_port() {
        let destination = |tls, name, port| Some(ProxyTarget { tls, name, port });
        for (text, expected) in [
            ("a", destination(false, "a", "")),
            ("a:80", destination(false, "a", "80")),
            ("http:a:web", destination(false, "a", "web")),
            ("https:a:", destination(true, "a", "")),
            ("https:a", destination(false, "https", "a")),
            ("", None),
            (":80", None),
            ("ftp:a:21", None),
            (":a:21", None),
            ("https:a:1:2", None),
        ] {
            assert_eq!(ProxyTarget::parse(text), expected, "{text}");
        }
    }

    #[test]
    fn proxy_port_defaults_to_the_first_declared_port_then_to_the_schemes_port() {
        let pod = |ports| json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n", "containers": [{}, {"ports": ports}]}});
        let port = |pod, text| {
            let door = pod_endpoint(pod, &ProxyTarget::parse(text).expect("a name"));
            door.map(|door| (door.port, door.tls)).map_err(|status| status.code)
        };
        let declared = json!([{"containerPort": 8080}, {"containerPort": 9090}]);
        assert_eq!(port(pod(declared.clone()), "p"), Ok((8080, false)));
        assert_eq!(port(pod(declared), "https:p:9443"), Ok((9443, true)));
        assert_eq!(port(pod(json!([])), "p"), Ok((80, false)));
        assert_eq!(port(pod(json!([])), "https:p:"), Ok((443, true)));
        for text in ["p:http", "p:0", "p:65536", "p:-1"] {
            assert_eq!(port(pod(json!([])), text), Err(400), "{text}");
        }
        assert_eq!(port(json!({"spec": {}}), "p"), Err(400), "it has no node yet");
    }
}
