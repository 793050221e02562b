//! API discovery, in the aggregated and legacy formats.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{ETAG, VARY};
use http::{HeaderMap, HeaderValue};
use podium_types::Resource;
use podium_types::kind::Name;
use podium_types::resource::{Action, Subresource, Verb};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::http::RequestContext;
use crate::http::aggregation::AggregatedServers;
use crate::http::content::negotiate::{self, AcceptEntry, Encoding, accepted, encoding_of};
use crate::http::response::{self, Reply};
use crate::http::route::Route;
use crate::registry::Resources;
use crate::status::Status;

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// Lists the top-level paths.
pub(in crate::http) fn root(resources: &Resources) -> Reply {
    let groups = resources.group_versions().into_iter().filter(|(group, _)| !group.is_empty());
    let groups = groups.map(|(group, version)| format!("/apis/{group}/{version}"));
    let fixed = [
        "/.well-known/openid-configuration",
        "/api",
        "/api/v1",
        "/apis",
        "/healthz",
        "/livez",
        "/openapi/v2",
        "/openapi/v3",
        "/openid/v1/jwks",
        "/readyz",
        "/version",
    ];
    let mut paths: Vec<String> = fixed.into_iter().map(str::to_owned).chain(groups).collect();
    paths.sort();
    response::json(&json!({"paths": paths}))
}

/// Serves a discovery document, with the groups of aggregated servers merged in, or 304 if the client has it.
pub(in crate::http) fn serve(
    route: &Route,
    context: &RequestContext<'_>,
    remote: &AggregatedServers,
) -> Result<Reply, Status> {
    let headers = context.headers;
    let resources = context.resources;
    let format = DiscoveryFormat::negotiate(headers, matches!(route, Route::Api | Route::Apis))?;
    let value = match route {
        Route::Api if format == DiscoveryFormat::Aggregated => group_list(resources, str::is_empty),
        Route::Apis if format == DiscoveryFormat::Aggregated => {
            remote.among_resources(group_list(resources, |group| !group.is_empty()))
        }
        Route::Api => {
            json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": []})
        }
        Route::Apis => {
            let groups = groups(resources).into_iter().filter(|group| !group.is_empty());
            let groups =
                remote.among_groups(groups.map(|group| api_group(resources, group)).collect());
            json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
        }
        Route::Group(name) => {
            let is_local = !name.is_empty() && groups(resources).contains(&name.as_str());
            let local = is_local.then(|| api_group(resources, name)).into_iter().collect();
            let mut merged = remote.among_groups(local).into_iter();
            let Some(mut group) = merged.find(|group| group["name"] == *name) else {
                return Ok(response::not_found());
            };
            group["kind"] = json!("APIGroup");
            group["apiVersion"] = json!("v1");
            group
        }
        Route::GroupVersion(group, version) => resource_list(resources, group, version),
        _ => return Err(Status::no_such_resource()),
    };
    let text = value.to_string();
    // Metrics adapters list tens of thousands of resources.
    context.memory.require(text.len())?;
    let tag = response::tag(format!("{format:?}{text}").as_bytes());
    let mut reply = match format {
        _ if response::matches_etag(headers, &tag) => response::empty(304),
        DiscoveryFormat::Aggregated => response::bytes(HeaderValue::from_static(AGGREGATED), text),
        DiscoveryFormat::Legacy(Encoding::Json) => response::json_bytes(200, text.into()),
        DiscoveryFormat::Legacy(encoding) => response::value(200, encoding, &value),
    };
    reply.headers_mut().extend([(ETAG, tag), (VARY, HeaderValue::from_static("Accept"))]);
    Ok(reply)
}

/// A discovery format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiscoveryFormat {
    /// All resources of all groups at once.
    Aggregated,
    /// A group list, plus one resource list per group version.
    Legacy(Encoding),
}

impl DiscoveryFormat {
    /// Selects the first supported format that the client accepts. Older aggregated versions are unsupported.
    fn negotiate(headers: &HeaderMap, can_aggregate: bool) -> Result<Self, Status> {
        let is_aggregated = |entry: &AcceptEntry<'_>| {
            entry.media_type == "application/json"
                && entry.parameter("as") == Some("APIGroupDiscoveryList")
                && entry.parameter("g") == Some("apidiscovery.k8s.io")
                && entry.parameter("v") == Some("v2")
        };
        let selected = accepted(headers).find(|entry| {
            can_aggregate && is_aggregated(entry)
                || entry.parameter("as").is_none() && encoding_of(entry).is_some()
        });
        match selected {
            Some(entry) if entry.parameter("as").is_some() => Ok(Self::Aggregated),
            Some(entry) => Ok(Self::Legacy(encoding_of(&entry).unwrap_or(Encoding::Json))),
            None => Ok(Self::Legacy(
                negotiate::form(headers, negotiate::Available::default())?.encoding,
            )),
        }
    }
}

fn groups(resources: &Resources) -> Vec<&str> {
    let mut groups = Vec::new();
    for (group, _) in resources.group_versions() {
        if !groups.contains(&group) {
            groups.push(group);
        }
    }
    groups
}

fn versions<'a>(resources: &'a Resources, group: &str) -> Vec<&'a str> {
    let served = resources.group_versions().into_iter();
    served.filter(|(served_group, _)| *served_group == group).map(|(_, version)| version).collect()
}

fn group_list(resources: &Resources, includes_group: impl Fn(&str) -> bool) -> Value {
    let groups = groups(resources).into_iter().filter(|group| includes_group(group));
    let items: Vec<Value> = groups.map(|group| group_discovery(resources, group)).collect();
    json!({
        "kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {}, "items": items,
    })
}

/// Builds the aggregated discovery entry of one group.
fn group_discovery(resources: &Resources, group: &str) -> Value {
    let versions = versions(resources, group).into_iter().map(|version| {
        let served = resources.of_group_version(group, version);
        let resources: Vec<Value> = served.map(|resource| resource_discovery(resource)).collect();
        json!({"version": version, "freshness": "Current", "resources": resources})
    });
    let metadata = if group.is_empty() {
        json!({"creationTimestamp": null})
    } else {
        json!({"name": group, "creationTimestamp": null})
    };
    json!({"metadata": metadata, "versions": versions.collect::<Vec<_>>()})
}

fn verbs(verbs: &[Verb]) -> Value {
    verbs.iter().map(|verb| verb.as_str()).collect()
}

/// Builds the aggregated discovery entry of one resource, with its subresources.
fn resource_discovery(resource: &Resource) -> Value {
    let subresources = resource.definition.subresources.iter().map(|subresource| {
        let kind = subresource.kind.as_ref().unwrap_or(&resource.kind);
        json!({
            "subresource": subresource.name, "verbs": verbs(subresource.verbs),
            "responseKind": {"group": kind.group, "version": kind.version, "kind": response_kind(resource, subresource)},
        })
    });
    let mut discovery = json!({
        "resource": resource.names.resource,
        "responseKind": {"group": resource.kind.group, "version": resource.kind.version, "kind": resource.kind.name},
        "scope": if resource.namespaced() { "Namespaced" } else { "Cluster" },
        "singularResource": resource.definition.names.singular,
        "verbs": verbs(resource.definition.verbs),
    });
    let lists = lists_of(resource);
    for (field, list) in lists.into_iter().filter(|(_, list)| !list.is_empty()) {
        discovery[field] = json!(list);
    }
    if !resource.definition.subresources.is_empty() {
        discovery["subresources"] = subresources.collect();
    }
    discovery
}

fn lists_of(resource: &Resource) -> [(&'static str, &Vec<Name>); 2] {
    let names = &resource.definition.names;
    [("shortNames", &names.short), ("categories", &names.categories)]
}

/// Returns the kind that discovery lists for a subresource. Streaming and proxy subresources list an options kind,
/// which is never sent.
fn response_kind<'a>(resource: &'a Resource, subresource: &'a Subresource) -> &'a str {
    match subresource.action {
        Action::Exec => "PodExecOptions",
        Action::Attach => "PodAttachOptions",
        Action::PortForward => "PodPortForwardOptions",
        Action::PodProxy => "PodProxyOptions",
        Action::ServiceProxy => "ServiceProxyOptions",
        Action::NodeProxy => "NodeProxyOptions",
        Action::Part
        | Action::Log
        | Action::Scale
        | Action::Bind
        | Action::Evict
        | Action::IssueToken
        | Action::MachineLog
        | Action::MachineReport
        | Action::MachineAudit
        | Action::MachineDrops
        | Action::MachineImage
        | Action::MachineContainerImages
        | Action::MachineConfig
        | Action::MachineReset
        | Action::MachinePower
        | Action::MachineInspect
        | Action::MachineCapture
        | Action::PersonCertificate => &subresource.kind.as_ref().unwrap_or(&resource.kind).name,
    }
}

fn api_group(resources: &Resources, group: &str) -> Value {
    let version =
        |version: &str| json!({"groupVersion": format!("{group}/{version}"), "version": version});
    let versions: Vec<Value> = versions(resources, group).into_iter().map(version).collect();
    json!({"name": group, "versions": versions, "preferredVersion": versions.first()})
}

/// The same hash as in Kubernetes.
fn hash_storage_version(kind: &podium_types::Kind) -> String {
    let digest = Sha256::digest(format!("{}/{}/{}", kind.group, kind.version, kind.name));
    STANDARD.encode(&digest[..8])
}

/// Builds the legacy APIResourceList of a group version. Each subresource is an entry of its own.
fn resource_list(served: &Resources, group: &str, version: &str) -> Value {
    let mut resources = Vec::new();
    for resource in served.of_group_version(group, version) {
        let mut entry = json!({
            "name": resource.names.resource, "singularName": resource.definition.names.singular, "namespaced": resource.namespaced(),
            "kind": resource.kind.name, "verbs": verbs(resource.definition.verbs),
        });
        let lists = lists_of(resource);
        for (field, list) in lists.into_iter().filter(|(_, list)| !list.is_empty()) {
            entry[field] = json!(list);
        }
        if resource.has(Verb::Watch)
            && let Some(stored) = served.stored(resource.storage_resource())
        {
            entry["storageVersionHash"] = json!(hash_storage_version(&stored.kind));
        }
        resources.push(entry);
        for subresource in &resource.definition.subresources {
            let mut entry = json!({
                "name": format!("{}/{}", resource.names.resource, subresource.name), "singularName": "",
                "namespaced": resource.namespaced(), "kind": response_kind(resource, subresource), "verbs": verbs(subresource.verbs),
            });
            if let Some(kind) =
                subresource.kind.as_ref().filter(|kind| kind.group != resource.kind.group)
            {
                entry["group"] = json!(kind.group);
                entry["version"] = json!(kind.version);
            }
            resources.push(entry);
        }
    }
    let name = if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") };
    json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": name, "resources": resources})
}

#[cfg(test)]
mod tests {
    use http::header::ACCEPT;

    use super::*;

    #[test]
    fn first_supported_discovery_format_wins() {
        let of = |accept: &str, can_aggregate| {
            let headers = HeaderMap::from_iter([(ACCEPT, accept.parse().expect("a header"))]);
            DiscoveryFormat::negotiate(&headers, can_aggregate).map_err(|status| status.code)
        };
        let (v2, v2beta1) = (
            "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
            "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList",
        );
        let json = Ok(DiscoveryFormat::Legacy(Encoding::Json));
        for accept in [
            format!("{v2},application/json"),
            format!("{v2}, {v2beta1}, application/json"),
            format!("{v2beta1},{v2},application/json"),
            "application/json;as=APIGroupDiscoveryList;v=v2;g=apidiscovery.k8s.io".to_owned(),
        ] {
            assert_eq!(of(&accept, true), Ok(DiscoveryFormat::Aggregated), "{accept}");
        }
        for accept in [
            format!("{v2beta1},application/json"),
            format!("application/json,{v2}"),
            "*/*".to_owned(),
            "application/vnd.kubernetes.protobuf, application/json".to_owned(),
        ] {
            assert_eq!(of(&accept, true), json, "{accept}");
        }
        assert_eq!(of("application/yaml", true), Ok(DiscoveryFormat::Legacy(Encoding::Yaml)));
        assert_eq!(of(&format!("{v2},application/json"), false), json);
        for accept in [v2beta1, "text/html", "application/vnd.kubernetes.protobuf"] {
            assert_eq!(of(accept, true), Err(406), "{accept}");
        }
        assert_eq!(
            DiscoveryFormat::negotiate(&HeaderMap::new(), true),
            json.map_err(|_: u16| Status::unauthorized())
        );
    }
}
