//! Parsing of FlowSchemas and PriorityLevelConfigurations, and request classification.

use std::collections::BTreeMap;
use std::sync::Arc;

use podium_store::Record;
use podium_types::k8s::api::flowcontrol::v1::{
    FlowSchemaSpec, NonResourcePolicyRule, PolicyRulesWithSubjects, ResourcePolicyRule, Subject,
};
use podium_types::kind::resources;
use podium_types::kinds::flowcontrol::builtin;
use podium_types::object::{self, i64_at};
use podium_types::{ObjectKey, from_value};
use serde_json::Value;

use super::priority_level::LevelConfig;
use crate::authentication::User;

const SERVICE_ACCOUNT: &str = "system:serviceaccount:";

/// The complete flow control configuration.
#[derive(Debug)]
pub(crate) struct Policy {
    /// Schemas in matching order, excluding those whose level does not exist.
    schemas: Vec<Schema>,
    pub(super) levels: BTreeMap<Arc<str>, LevelConfig>,
}

/// A FlowSchema with details of its priority level.
#[derive(Debug)]
pub(crate) struct Schema {
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) level: Arc<str>,
    pub(crate) level_uid: String,
    pub(crate) is_exempt: bool,
    spec: FlowSchemaSpec,
}

/// Request attributes that FlowSchemas match.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestDigest<'a> {
    pub(crate) user: &'a User,
    pub(crate) verb: &'a str,
    pub(crate) target: RequestTarget<'a>,
}

/// The target of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestTarget<'a> {
    /// A resource request. `part` (the subresource) and `namespace` may be empty.
    Objects {
        group: &'a str,
        resource: &'a str,
        part: &'a str,
        namespace: &'a str,
    },
    Path(&'a str),
}

impl Policy {
    /// Parses the stored FlowSchemas and PriorityLevelConfigurations. The mandatory objects apply even if they are not
    /// stored.
    pub(crate) fn read(records: &[Arc<Record>]) -> Self {
        let stored = records.iter().filter_map(|record| {
            Some((ObjectKey::parse(&record.key)?, serde_json::from_slice(&record.value).ok()?))
        });
        Self::from_objects(stored)
    }

    /// Builds the policy from the stored objects and the mandatory ones.
    fn from_objects(stored: impl Iterator<Item = (ObjectKey, Value)>) -> Self {
        let mandatory =
            builtin::objects().into_iter().filter(|(key, _)| builtin::is_mandatory(&key.name));
        let mut objects: BTreeMap<ObjectKey, Value> = mandatory.collect();
        objects.extend(stored);
        let list = |resource| objects.iter().filter(move |(key, _)| key.resource == resource);
        let mut schemas: Vec<Schema> = list(resources::FLOW_SCHEMAS)
            .filter_map(|(key, object)| Schema::parse(key, object, &objects))
            .collect();
        // The stable sort keeps ties in name order.
        schemas.sort_by_key(|schema| schema.spec.matching_precedence);
        let levels = list(resources::PRIORITY_LEVELS);
        let levels = levels
            .map(|(key, object)| (key.name.as_str().into(), parse_level_config(&object["spec"])));
        Self { schemas, levels: levels.collect() }
    }

    /// Returns the first matching schema, or `catch-all` for a user without groups.
    pub(crate) fn classify(&self, request: RequestDigest<'_>) -> Option<&Schema> {
        let matches =
            |schema: &&Schema| schema.spec.rules.iter().flatten().any(|rule| request.matches(rule));
        let catch_all = || self.schemas.iter().find(|schema| schema.name == builtin::CATCH_ALL);
        self.schemas.iter().find(matches).or_else(catch_all)
    }
}

fn parse_level_config(spec: &Value) -> LevelConfig {
    let settings = if spec["type"] == "Exempt" { &spec["exempt"] } else { &spec["limited"] };
    let number =
        |path: &[&str]| i64_at(settings, path).and_then(|number| u64::try_from(number).ok());
    let queuing = |field| number(&["limitResponse", "queuing", field]);
    LevelConfig {
        shares: number(&["nominalConcurrencyShares"]).unwrap_or_default(),
        lendable_percent: number(&["lendablePercent"]).unwrap_or_default(),
        borrowing_percent: number(&["borrowingLimitPercent"]),
        queues: queuing("queues").unwrap_or(1),
        hand_size: queuing("handSize").unwrap_or(1),
        queue_length_limit: queuing("queueLengthLimit").unwrap_or_default(),
    }
}

impl Schema {
    /// Returns `None` if the FlowSchema is malformed, or if its priority level is not among `objects`.
    fn parse(
        key: &ObjectKey,
        object: &Value,
        objects: &BTreeMap<ObjectKey, Value>,
    ) -> Option<Self> {
        let spec: FlowSchemaSpec = from_value(&object["spec"]).ok()?;
        let level_name = spec.priority_level_configuration.name.as_str();
        let level = objects.get(&ObjectKey::new(resources::PRIORITY_LEVELS, "", level_name))?;
        Some(Self {
            name: key.name.clone(),
            uid: object::uid(object).to_owned(),
            level: level_name.into(),
            level_uid: object::uid(level).to_owned(),
            is_exempt: level["spec"]["type"] == "Exempt",
            spec,
        })
    }

    /// Returns the request's flow distinguisher.
    pub(crate) fn distinguisher<'a>(&self, request: RequestDigest<'a>) -> &'a str {
        let method = self.spec.distinguisher_method.as_ref().map(|method| method.type_.as_str());
        match (method, request.target) {
            (Some("ByUser"), _) => &request.user.name,
            (Some("ByNamespace"), RequestTarget::Objects { namespace, .. }) => namespace,
            _ => "",
        }
    }
}

impl RequestDigest<'_> {
    fn matches(&self, rule: &PolicyRulesWithSubjects) -> bool {
        rule.subjects.iter().any(|subject| self.matches_subject(subject))
            && (rule.resource_rules.iter().flatten().any(|rule| self.matches_resource_rule(rule))
                || rule
                    .non_resource_rules
                    .iter()
                    .flatten()
                    .any(|rule| self.matches_path_rule(rule)))
    }

    /// Whether the subject names the request's user, one of its groups or its ServiceAccount. `*` matches any name.
    fn matches_subject(&self, subject: &Subject) -> bool {
        let user = self.user;
        if subject.user.as_ref().is_some_and(|named| named.name == "*" || named.name == user.name)
            || subject
                .group
                .as_ref()
                .is_some_and(|group| group.name == "*" || user.is_in_group(&group.name))
        {
            return true;
        }
        let Some(account) = &subject.service_account else { return false };
        let Some(qualified_name) = user.name.strip_prefix(SERVICE_ACCOUNT) else { return false };
        qualified_name.split_once(':').is_some_and(|(namespace, name)| {
            account.namespace == namespace && (account.name == "*" || account.name == name)
        })
    }

    /// Whether the rule covers the request's namespace, verb, API group and resource.
    fn matches_resource_rule(&self, rule: &ResourcePolicyRule) -> bool {
        let RequestTarget::Objects { group, resource, part, namespace } = self.target else {
            return false;
        };
        let matches_resource = |pattern: &String| {
            pattern == "*" || pattern.split_once('/').unwrap_or((pattern, "")) == (resource, part)
        };
        let matches_namespace = match namespace {
            "" => rule.cluster_scope == Some(true),
            _ => includes(rule.namespaces.as_deref().unwrap_or_default(), namespace),
        };
        matches_namespace
            && includes(&rule.verbs, self.verb)
            && includes(&rule.api_groups, group)
            && rule.resources.iter().any(matches_resource)
    }

    fn matches_path_rule(&self, rule: &NonResourcePolicyRule) -> bool {
        let RequestTarget::Path(path) = self.target else { return false };
        let covers = |url: &String| {
            let prefix = url.trim_end_matches('*').trim_end_matches('/');
            url == "*"
                || url == path
                || path.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('/'))
        };
        includes(&rule.verbs, self.verb) && rule.non_resource_urls.iter().any(covers)
    }
}

fn includes(list: &[String], value: &str) -> bool {
    list.iter().any(|pattern| pattern == "*" || pattern == value)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn account(place: &str, name: &str) -> User {
        let groups = ["system:serviceaccounts".to_owned()];
        User::authenticated(format!("{SERVICE_ACCOUNT}{place}:{name}"), groups)
    }

    fn on<'a>(
        group: &'a str,
        resource: &'a str,
        part: &'a str,
        namespace: &'a str,
    ) -> RequestTarget<'a> {
        RequestTarget::Objects { group, resource, part, namespace }
    }

    fn schema(name: &str, precedence: u16, level: &str, rule: &Value) -> (ObjectKey, Value) {
        let spec = json!({
            "matchingPrecedence": precedence, "priorityLevelConfiguration": {"name": level}, "rules": [rule],
            "distinguisherMethod": {"type": "ByNamespace"},
        });
        (ObjectKey::new(resources::FLOW_SCHEMAS, "", name), json!({"spec": spec}))
    }

    #[test]
    fn request_matches_first_schema_with_an_existing_level() {
        let ours =
            json!([{"kind": "ServiceAccount", "serviceAccount": {"namespace": "a", "name": "*"}}]);
        let statuses = json!({"subjects": ours, "resourceRules": [
            {"verbs": ["patch"], "apiGroups": [""], "resources": ["pods/status"], "namespaces": ["a"]},
        ]});
        let paths = json!({"subjects": [{"kind": "User", "user": {"name": "bob"}}], "nonResourceRules": [
            {"verbs": ["get"], "nonResourceURLs": ["/openapi/*", "/version"]},
        ]});
        let policy = Policy::from_objects(builtin::objects().into_iter().chain([
            schema("dangling", 2, "nowhere", &statuses),
            schema("second", 50, "system", &statuses),
            schema("first", 50, "system", &statuses),
            schema("paths", 60, "system", &paths),
        ]));
        let (pod, other, bob) =
            (account("a", "x"), account("b", "x"), User::authenticated("bob", []));
        let (status, lease) =
            (on("", "pods", "status", "a"), on("coordination.k8s.io", "leases", "", "b"));
        for (user, verb, about, name, flow) in [
            (&User::admin(), "patch", status, "exempt", ""),
            (&pod, "patch", status, "first", "a"),
            (&pod, "update", status, "service-accounts", &*pod.name),
            (&pod, "patch", on("", "pods", "", "a"), "service-accounts", &pod.name),
            (&pod, "patch", on("x", "pods", "status", "a"), "service-accounts", &pod.name),
            (&pod, "patch", on("", "pods", "status", ""), "service-accounts", &pod.name),
            (&other, "patch", status, "service-accounts", &other.name),
            (&other, "update", lease, "workload-leader-election", &other.name),
            (&User::node("n", None), "update", lease, "system-nodes", "system:node:n"),
            (&bob, "get", RequestTarget::Path("/openapi/v3"), "paths", ""),
            (&bob, "get", RequestTarget::Path("/version"), "paths", ""),
            (&bob, "get", RequestTarget::Path("/versions"), "global-default", "bob"),
            (&User::with_groups("lone", Vec::new()), "get", status, "catch-all", "lone"),
        ] {
            let request = RequestDigest { user, verb, target: about };
            let found = policy.classify(request).expect("a schema");
            assert_eq!((&*found.name, found.distinguisher(request)), (name, flow), "{request:?}");
        }
    }

    #[test]
    fn empty_configuration_exempts_only_administrators() {
        let policy = Policy::read(&[]);
        let is_exempt = |user: User| {
            let request =
                RequestDigest { user: &user, verb: "get", target: RequestTarget::Path("/api") };
            policy.classify(request).map(|schema| schema.is_exempt)
        };
        assert_eq!([User::admin(), account("a", "b")].map(is_exempt), [Some(true), Some(false)]);
    }
}
