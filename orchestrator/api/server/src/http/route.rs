//! URL path router.

use std::sync::{Arc, LazyLock};

use podium_types::Resource;
use podium_types::kind::resources;
use podium_types::resource::{Action, ReviewKind, Subresource};

use crate::pipeline::Target;
use crate::registry::Resources;

use crate::query::decode;

/// The endpoint that a path refers to.
#[derive(Debug, PartialEq)]
pub(super) enum Route {
    Root,
    Api,
    Apis,
    Group(String),
    /// An API group (empty for the core group) and a version.
    GroupVersion(String, String),
    Resource(ResourcePath),
    OpenApi,
    /// The OpenAPI v2 document.
    OpenApiV2,
    OpenApiDocument {
        group: String,
        version: String,
    },
    /// The OpenID configuration of the token issuer.
    Issuer,
    /// The JWKS for verifying tokens.
    TokenKeys,
    Version,
    /// The Prometheus metrics endpoint.
    Metrics,
    /// The health checks as Prometheus metrics.
    HealthMetrics,
    /// A health endpoint such as `livez`, with the rest of the path.
    Health(String),
    /// An unknown resource in a served group version.
    NoResource,
    NotFound,
}

/// A parsed resource URL path.
#[derive(Debug)]
pub(super) struct ResourcePath {
    pub(super) resource: Arc<Resource>,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) subresource: Option<Subresource>,
    /// Whether the path has the legacy `watch/` prefix.
    pub(super) is_watch: bool,
}

impl PartialEq for ResourcePath {
    fn eq(&self, other: &Self) -> bool {
        let part = |path: &Self| path.subresource.as_ref().map(|part| part.name);
        self.resource == other.resource
            && (&self.namespace, &self.name, part(self))
                == (&other.namespace, &other.name, part(other))
    }
}

impl ResourcePath {
    pub(super) fn target(&self) -> Target<'_> {
        Target {
            resource: Arc::clone(&self.resource),
            namespace: &self.namespace,
            name: &self.name,
            subresource: self.subresource.clone(),
        }
    }

    /// Returns true for pod log, exec, attach and port-forward.
    pub(super) fn streams(&self) -> bool {
        let action = self.subresource.as_ref().map(|part| part.action);
        matches!(action, Some(Action::Log | Action::Exec | Action::Attach | Action::PortForward))
    }

    /// Returns true for proxy subresources.
    pub(super) fn is_proxy(&self) -> bool {
        self.subresource.as_ref().is_some_and(|part| is_proxy_action(part.action))
    }

    /// Splits a proxy path into the API prefix and the unmodified backend path.
    pub(super) fn split<'a>(&self, path: &'a str) -> (String, &'a str) {
        let group_segments: usize = if self.resource.names.group.is_empty() { 2 } else { 3 };
        let namespace_segments: usize = if self.resource.namespaced() { 2 } else { 0 };
        let mut prefix = String::new();
        let mut rest = path;
        // The other three segments are the resource, the name and `proxy`.
        for _ in 0..group_segments + namespace_segments + 3 {
            let trimmed = rest.trim_start_matches('/');
            let end = trimmed.find('/').unwrap_or(trimmed.len());
            prefix.push('/');
            prefix.push_str(&trimmed[..end]);
            rest = &trimmed[end..];
        }
        (prefix, rest)
    }

    /// Returns true if the request is forwarded to the machine itself, instead of being served from its Machine object.
    pub(super) fn is_machine_request(&self) -> bool {
        let action = self.subresource.as_ref().map(|part| part.action);
        matches!(
            action,
            Some(
                Action::MachineLog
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
            )
        )
    }

    /// Returns true for node and pod metrics.
    pub(super) fn is_measured(&self) -> bool {
        self.resource.definition.review_kind == Some(ReviewKind::Usage)
    }

    /// Returns true for the Trouble (diagnosis) resource.
    pub(super) fn is_trouble(&self) -> bool {
        self.resource.definition.review_kind == Some(ReviewKind::Trouble)
    }

    pub(super) fn is_component_status(&self) -> bool {
        self.resource.definition.review_kind == Some(ReviewKind::Components)
    }

    /// Returns true for the subresource that issues a certificate for a Person (a Podium user object).
    pub(super) fn certifies(&self) -> bool {
        self.subresource.as_ref().is_some_and(|part| part.action == Action::PersonCertificate)
    }
}

impl Route {
    /// Returns the deprecation warnings of the requested version.
    pub(super) fn warnings(&self) -> &[String] {
        static ENDPOINTS: LazyLock<[String; 1]> = LazyLock::new(|| {
            ["v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"
                .to_owned()]
        });
        static COMPONENT_STATUSES: LazyLock<[String; 1]> =
            LazyLock::new(|| ["v1 ComponentStatus is deprecated in v1.19+".to_owned()]);
        let Self::Resource(path) = self else { return &[] };
        if path.is_component_status() {
            return &*COMPONENT_STATUSES;
        }
        if *path.resource.storage_resource() == resources::ENDPOINTS {
            return &*ENDPOINTS;
        }
        path.resource.definition.custom.as_ref().map_or(&[], |version| version.warning.as_slice())
    }

    /// Maps a URL path to its endpoint. Empty segments are ignored.
    pub(super) fn parse(resources: &Resources, path: &str) -> Self {
        let parts: Vec<String> = path
            .split('/')
            .filter(|part| !part.is_empty())
            .map(|part| decode(part, false))
            .collect();
        let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
        match parts.as_slice() {
            [] => Self::Root,
            ["version"] => Self::Version,
            ["metrics"] => Self::Metrics,
            ["metrics", "slis"] => Self::HealthMetrics,
            [".well-known", "openid-configuration"] => Self::Issuer,
            ["openid", "v1", "jwks"] => Self::TokenKeys,
            [check @ ("healthz" | "livez" | "readyz"), rest @ ..] => {
                Self::Health([&[*check], rest].concat().join("/"))
            }
            ["api"] => Self::Api,
            ["apis"] => Self::Apis,
            ["apis", group] => Self::Group((*group).to_owned()),
            ["api", version, rest @ ..] => Self::in_group(resources, "", version, rest),
            ["apis", group, version, rest @ ..] => Self::in_group(resources, group, version, rest),
            ["openapi", "v2"] => Self::OpenApiV2,
            ["openapi", "v3"] => Self::OpenApi,
            ["openapi", "v3", "api", version] => Self::document("", version),
            ["openapi", "v3", "apis", group, version] => Self::document(group, version),
            _ => Self::NotFound,
        }
    }

    fn document(group: &str, version: &str) -> Self {
        Self::OpenApiDocument { group: group.to_owned(), version: version.to_owned() }
    }

    /// Parses the segments after a group and version: `[watch/][namespaces/NAMESPACE/]RESOURCE[/NAME[/SUBRESOURCE]]`.
    /// Only a proxy subresource may be followed by more.
    fn in_group(resources: &Resources, group: &str, version: &str, rest: &[&str]) -> Self {
        if resources.of_group_version(group, version).next().is_none() {
            return Self::NotFound;
        }
        let find = |resource: &str| resources.find(group, version, resource);
        let (is_watch, rest) = match rest {
            ["watch", rest @ ..] if !rest.is_empty() && find("watch").is_none() => (true, rest),
            rest => (false, rest),
        };
        let (namespace, rest) = match rest {
            [] => return Self::GroupVersion(group.to_owned(), version.to_owned()),
            // In `namespaces/NAME/status`, the third segment is a subresource of the Namespace, not a resource in it.
            ["namespaces", namespace, resource, rest @ ..]
                if find("namespaces")
                    .is_none_or(|served| served.subresource(resource).is_none()) =>
            {
                (*namespace, [&[*resource], rest].concat())
            }
            rest => ("", rest.to_vec()),
        };
        let (resource, name, subresource_name, has_more_segments) = match rest.as_slice() {
            [resource] => (resource, "", None, false),
            [resource, name] => (resource, *name, None, false),
            [resource, name, subresource_name, more @ ..] => {
                (resource, *name, Some(*subresource_name), !more.is_empty())
            }
            _ => return Self::NoResource,
        };
        let Some(served) = find(resource) else { return Self::NoResource };
        let subresource = subresource_name
            .and_then(|subresource_name| served.subresource(subresource_name))
            .cloned();
        if has_more_segments
            && !subresource.as_ref().is_some_and(|subresource| is_proxy_action(subresource.action))
        {
            return Self::NoResource;
        }
        let has_wrong_scope = (!served.namespaced() && !namespace.is_empty())
            || (served.namespaced() && namespace.is_empty() && !name.is_empty());
        if has_wrong_scope || (subresource_name.is_some() && (is_watch || subresource.is_none())) {
            return Self::NoResource;
        }
        Self::Resource(ResourcePath {
            resource: Arc::clone(served),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            subresource,
            is_watch,
        })
    }
}

fn is_proxy_action(action: Action) -> bool {
    matches!(action, Action::PodProxy | Action::ServiceProxy | Action::NodeProxy)
}

#[cfg(test)]
mod tests {
    use super::Route;
    use crate::registry::Resources;

    fn parse(path: &str) -> Route {
        Route::parse(&Resources::built_in(), path)
    }

    fn resource(path: &str) -> (String, String, String, &'static str) {
        match parse(path) {
            Route::Resource(path) => (
                format!("{:?}", path.resource),
                path.namespace,
                path.name,
                path.subresource.as_ref().map_or("", |part| part.name),
            ),
            other => panic!("{path} is {other:?}"),
        }
    }

    #[test]
    fn namespaced_and_cluster_scoped_paths_parse() {
        let found = |kind: &str, namespace: &str, name: &str, part| {
            let version = if kind == "deployments.apps" { "apps/v1" } else { "v1" };
            (format!("{kind} in {version}"), namespace.to_owned(), name.to_owned(), part)
        };
        assert_eq!(resource("/api/v1/pods"), found("pods", "", "", ""));
        assert_eq!(resource("/api/v1/namespaces/a/pods/b/log"), found("pods", "a", "b", "log"));
        assert_eq!(resource("/api/v1/namespaces/a"), found("namespaces", "", "a", ""));
        assert_eq!(
            resource("/api/v1/namespaces/a/finalize"),
            found("namespaces", "", "a", "finalize")
        );
        assert_eq!(resource("/api/v1/namespaces"), found("namespaces", "", "", ""));
        assert_eq!(resource("/api/v1/nodes/n/status"), found("nodes", "", "n", "status"));
        assert_eq!(
            resource("/apis/apps/v1/namespaces/a/deployments/d/scale"),
            found("deployments.apps", "a", "d", "scale")
        );
        assert_eq!(
            resource("/apis/events.k8s.io/v1/events").0,
            "events.events.k8s.io in events.k8s.io/v1"
        );
        assert_eq!(resource("/api/v1/namespaces/a%2Db/pods/"), found("pods", "a-b", "", ""));
    }

    #[test]
    fn proxy_backend_path_is_preserved() {
        for (path, front, rest) in [
            ("/api/v1/namespaces/a/pods/b:80/proxy", "/api/v1/namespaces/a/pods/b:80/proxy", ""),
            ("/api/v1/nodes/n/proxy/", "/api/v1/nodes/n/proxy", "/"),
            (
                "//api/v1/namespaces/a//services/https:b:/proxy//x/%2Fy/../z/",
                "/api/v1/namespaces/a/services/https:b:/proxy",
                "//x/%2Fy/../z/",
            ),
        ] {
            let Route::Resource(found) = parse(path) else { panic!("{path} is no resource") };
            assert!(found.is_proxy(), "{path}");
            assert_eq!(found.split(path), (front.to_owned(), rest), "{path}");
        }
    }

    #[test]
    fn unknown_paths_and_unknown_resources_are_distinguished() {
        assert_eq!(parse("/apis/foo/v1/x"), Route::NotFound);
        assert_eq!(parse("/api/v2"), Route::NotFound);
        assert_eq!(parse("/metrics/more"), Route::NotFound);
        for path in [
            "/api/v1/gadgets",
            "/api/v1/watch/nodes/n/proxy",
            "/api/v1/pods/p",
            "/api/v1/namespaces/a/nodes",
            "/api/v1/namespaces/a/pods/p/nope",
            "/api/v1/namespaces/a/pods/p/log/more",
        ] {
            assert_eq!(parse(path), Route::NoResource, "{path}");
        }
    }
}
