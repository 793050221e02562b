//! Turns the paths of an Ingress into rules. A path whose settings cannot be applied gets a rule without a backend, so
//! that its requests do not fall through to another.

use std::cmp::Reverse;

use podium_gateway_table::policy::Policy;
use podium_gateway_table::template::Template;
use podium_gateway_table::{
    ACME_PATH, Action, Backend, Condition, StringMatch, Target, expression_with_groups,
};
use podium_types::gateway::annotations::{self, Effect};
use podium_types::gateway::class::DENIED_USER_AGENTS;
use podium_types::gateway::read_compression;
use podium_types::object;
use podium_views::{IngressPath, PathType};
use serde_json::Value;

use super::annotations::reject;
use super::hosts::{HostSettings, Hosts, has_fallback};
use super::paths::{self, Matcher};
use super::{Source, access, backends, features, headers};
use crate::builder::{RouteProblem, TableBuilder, route_name};
use crate::quota;
use crate::route::ExpressionError;
use crate::virtual_hosts::{Entry, PathKind, Rank, Restriction, Specificity};

#[derive(Debug, thiserror::Error)]
enum PathError {
    #[error("it looks like a regular expression, but use-regex is not set")]
    RegexNotEnabled,
    #[error("no request can have it")]
    Unmatchable,
    #[error(transparent)]
    Expression(#[from] ExpressionError),
}

/// Adds the rules of one Ingress for one host.
struct HostRules<'a, 'b> {
    builder: &'a mut TableBuilder<'b>,
    source: &'a Source<'a>,
    host: &'a str,
    settings: &'a HostSettings<'a>,
    /// `None` if the paths are closed.
    policy: Option<&'a CommonPolicy>,
}

/// What all paths of an Ingress have in common.
struct CommonPolicy {
    policy: Policy,
    /// For the requests to the authentication server.
    login_headers: headers::Headers,
    /// The approximate size.
    bytes: usize,
}

/// Adds the rules of one Ingress: its paths, then each host's default backend and redirects. If its access rules cannot
/// be applied, it is closed: it has no policy, and its rules get the action `None`, which rejects requests.
pub(super) fn add_all<'a>(
    builder: &mut TableBuilder<'_>,
    source: &'a Source<'a>,
    hosts: &'a Hosts<'a>,
) {
    let spec = source.spec;
    let is_closed = source.has(Effect::ClosesPaths)
        || source.has(Effect::ClosesHosts)
        || source.protection.closed_by.is_some();
    let policy = if is_closed { None } else { source.report(read_policy(builder, source)) };
    let find_settings = |host: &'a str| &hosts[&(source.annotations.namespace, host)];
    for rule in &spec.rules {
        let host = rule.host.as_str();
        let mut rules = HostRules {
            builder,
            source,
            host,
            settings: find_settings(host),
            policy: policy.as_ref(),
        };
        for item in &rule.http.paths {
            rules.add_path(item);
        }
    }
    for host in source.spec.list_hosts() {
        let mut rules = HostRules {
            builder,
            source,
            host,
            settings: find_settings(host),
            policy: policy.as_ref(),
        };
        if source.has(Effect::ClosesHosts) {
            rules.add(host, paths::match_all(PathKind::Prefix), None);
        }
        if let Some(default_path) = &spec.default_path {
            let action = rules.build_action(default_path, None);
            rules.add(host, paths::match_all(PathKind::Any), source.report(action).flatten());
        }
        // Requests that match no path must not bypass the client certificate check through a wider host's rules.
        let needs_certificate = source.annotations.get("auth-tls-secret").is_some()
            && !rules.settings.has_default_backend;
        if needs_certificate && has_fallback(rules.builder, hosts, host) {
            rules.add(host, paths::match_all(PathKind::Any), None);
        }
        source.report(rules.add_app_root());
        source.report(rules.add_www_redirect(hosts));
    }
}

/// Reads the settings that all paths of an Ingress share from its annotations and its class. Fails if one that affects
/// access or the destination is invalid.
fn read_policy(
    builder: &TableBuilder<'_>,
    source: &Source<'_>,
) -> Result<CommonPolicy, RouteProblem> {
    let annotations = &source.annotations;
    let mut policy = Policy::default();
    source.problems.borrow_mut().extend(features::read_optional(annotations, &mut policy));
    features::read_destination(annotations, &mut policy)?;
    if source.is_for_nginx {
        features::add_nginx_headers(&mut policy);
    }
    let secret_bytes = access::read_rules(builder, annotations, &mut policy)?;
    let (login_headers, header_bytes) = headers::read(builder, source, &mut policy)?;
    let class = builder.scope.find_class(source.object);
    policy.access_policies = source.protection.policies.iter().copied().collect();
    policy.compresses = [source.object].into_iter().chain(class).find_map(read_compression);
    let user_agents =
        class.and_then(|class| object::annotation(class, DENIED_USER_AGENTS)).unwrap_or_default();
    let patterns =
        user_agents.split([',', '\n']).map(str::trim).filter(|pattern| !pattern.is_empty());
    policy.denied_user_agents = patterns.map(str::to_ascii_lowercase).collect();
    let annotation_bytes: usize = annotations.values.values().map(|value| value.len()).sum();
    Ok(CommonPolicy {
        policy,
        login_headers,
        bytes: secret_bytes + header_bytes + annotation_bytes + user_agents.len(),
    })
}

impl HostRules<'_, '_> {
    /// Adds the rules for one path. If the Ingress has no usable policy, or restricts access to a path that cannot be
    /// translated, it adds rules that reject the requests (the action `None`), so that no wider rule serves them.
    fn add_path(&mut self, item: &IngressPath) {
        let source = self.source;
        let matchers =
            if self.policy.is_some() { source.report(self.match_path(item)) } else { None };
        if let Some(matchers) = matchers {
            let action = self.build_action(item, matchers.first().map(|(condition, _)| condition));
            let action = self.add_action(source.report(action).flatten());
            for matcher in matchers {
                self.add_rule(self.host, matcher, action);
            }
        } else if self.policy.is_none() || source.has(Effect::Enforced) {
            // An open Exact path would precede the pattern that this one may also be.
            if item.has_type(PathType::Exact)
                && let Some(literal) = paths::match_literal(item)
            {
                self.add(self.host, literal, None);
            }
            let uses_regex = self.settings.uses_regex || source.has(Effect::RegexPaths);
            self.add(self.host, paths::match_closed(item, uses_regex), None);
        }
    }

    /// Translates a path into conditions and their precedence: as a regular expression where ingress-nginx would use
    /// one, and otherwise literally. `Effect::Enforced` means that the Ingress restricts access.
    fn match_path(&mut self, item: &IngressPath) -> Result<Vec<Matcher>, RouteProblem> {
        let source = self.source;
        // In ingress-nginx, one Ingress turns all paths of its host into expressions. Plain, open paths of others are
        // not widened here.
        let follows_host = source.has(Effect::Enforced) || paths::has_pattern_characters(item);
        let matchers = if source.uses_regex || (self.settings.uses_regex && follows_host) {
            let mut translate =
                |pattern: &str| self.builder.add_expression(source.annotations.namespace, pattern);
            let mut locations = paths::list_locations(item);
            // A Prefix path has a second location, with a trailing slash. It is kept only for a restricted path that
            // another Ingress turns into an expression.
            if source.uses_regex || !source.has(Effect::Enforced) {
                locations.truncate(1);
            }
            locations
                .iter()
                .map(|location| Ok(paths::match_regex(location, &mut translate)?))
                .collect()
        } else if source.has(Effect::Enforced) && paths::has_pattern_characters(item) {
            Err(PathError::RegexNotEnabled)
        } else {
            let matcher = if source.is_for_nginx && item.has_type(PathType::ImplementationSpecific)
            {
                paths::match_start(item)
            } else {
                paths::match_literal(item)
            };
            match matcher {
                Some(matcher) if self.settings.uses_regex => {
                    Ok(paths::rank_among_expressions(item, matcher))
                }
                Some(matcher) => Ok(vec![matcher]),
                None => Err(PathError::Unmatchable),
            }
        };
        matchers.map_err(|reason| {
            RouteProblem::new(
                "UnsupportedValue",
                format!("{} is not a valid path: {reason}", Value::from(item.path.as_str())),
            )
        })
    }

    /// Builds the policy and targets of one path. `condition` is the path's match, or `None` for the default backend.
    /// Returns `None` if the Ingress has no usable policy, so that its requests are rejected.
    fn build_action(
        &mut self,
        item: &IngressPath,
        condition: Option<&Condition>,
    ) -> Result<Option<Action>, RouteProblem> {
        let Self { source, host, .. } = *self;
        let path = item.path.as_str();
        let Some(CommonPolicy { policy: common, login_headers, bytes }) = self.policy else {
            return Ok(None);
        };
        if let Some(ingress) = self.settings.closed_by {
            return Err(RouteProblem::new(
                "UnsupportedValue",
                format!(
                    "all requests to host {host:?} are rejected: Ingress {ingress} has an access rule that cannot be applied"
                ),
            ));
        }
        // An ACME server must reach challenge paths over plain HTTP and without credentials.
        let is_challenge = path.starts_with(ACME_PATH);
        let certificate =
            if is_challenge { None } else { self.settings.client_certificate.as_deref() };
        let bytes = bytes + certificate.map_or(0, |rule| rule.trust.len());
        self.builder
            .table_quota
            .take(source.annotations.namespace, bytes / quota::CERTIFICATE_BYTES)?;
        let mut policy = Policy {
            is_https_only: self.is_https_only() && !is_challenge,
            client_certificate: certificate.cloned(),
            forward_auth: access::read_forward_auth(self.builder, &source.annotations, host)?,
            ..common.clone()
        };
        if let Some(server) = &mut policy.forward_auth {
            server.request_headers.extend_from_slice(login_headers);
        }
        if self.settings.is_passthrough && policy.authenticates() {
            return Err(reject(
                "ssl-passthrough",
                "the gateway cannot authenticate requests that it does not decrypt",
            ));
        }
        if is_challenge && !paths::has_pattern_characters(item) && policy.rewrite.is_none() {
            exempt_from_login(&mut policy);
        }
        // The default backend is never rewritten, nor a path that equals its rewrite target.
        if condition.is_none() || source.annotations.get("rewrite-target") == Some(path) {
            policy.rewrite = None;
        }
        // A rewrite or redirect may refer to the pattern's capture groups.
        if let Some(Condition::DecodedPath(pattern)) = condition
            && (policy.rewrite.is_some() || policy.redirect.is_some())
        {
            expression_with_groups(pattern)
                .map_err(|error| reject("rewrite-target", error.to_string()))?;
            policy.path_pattern = Some(pattern.clone());
        }
        let mut targets = Vec::new();
        if policy.redirect.is_none() {
            targets.push(to_target(
                1,
                Some(backends::resolve(self.builder, source, item, &mut policy)?),
            ));
            if let Some((canary, item)) = self.settings.canaries.get(path) {
                canary.has_primary.set(true);
                canary.report(self.add_canary(canary, item, &mut policy, &mut targets));
            }
        }
        Ok(Some(to_action(policy, targets)))
    }

    /// Adds a canary Ingress's backend as the second target, and splits the weights. The canary gets the settings of
    /// the primary Ingress, so it must ask for no other access rule.
    fn add_canary(
        &mut self,
        canary: &Source<'_>,
        item: &IngressPath,
        policy: &mut Policy,
        targets: &mut Vec<Target>,
    ) -> Result<(), RouteProblem> {
        let mut rules = annotations::effects(canary.object)
            .filter(|(_, effect)| matches!(effect, Effect::Enforced | Effect::ClosesPaths));
        if let Some((name, _)) = rules.find(|(name, _)| {
            object::annotation(canary.object, name) != object::annotation(self.source.object, name)
        }) {
            return Err(reject(
                "canary",
                format!("{name} differs from that of the primary Ingress"),
            ));
        }
        let is_as_protected = canary.protection.closed_by.is_none()
            && canary.protection.policies.is_subset(&self.source.protection.policies);
        if !is_as_protected {
            return Err(reject("canary", "an AccessPolicy must also target the primary Ingress"));
        }
        let (settings, [primary_weight, weight]) =
            features::read_canary(self.builder, &canary.annotations)?;
        let backend = backends::resolve(self.builder, self.source, item, &mut Policy::default())?;
        policy.canary = Some(settings);
        targets[0].weight = primary_weight;
        targets.push(to_target(weight, Some(backend)));
        Ok(())
    }

    fn is_https_only(&self) -> bool {
        let source = self.source;
        let is_default = source.is_for_nginx
            && !source.annotations.is_off("ssl-redirect")
            && !self.host.is_empty();
        source.has(Effect::HttpsOnly)
            || (self.settings.has_tls && (is_default || source.has(Effect::HttpsIfTls)))
    }

    fn add_app_root(&mut self) -> Result<(), RouteProblem> {
        let Some(root) = self.source.annotations.get("app-root").filter(|root| *root != "/") else {
            return Ok(());
        };
        if !root.starts_with('/') {
            return Err(reject("app-root", "it must start with /"));
        }
        let matcher = (
            Condition::Path(StringMatch::Exact("/".to_owned())),
            Specificity { path: PathKind::Exact, ..Specificity::default() },
        );
        self.add_redirect(
            "app-root",
            self.host,
            matcher,
            (302, &format!("$scheme://$http_host{root}")),
        )
    }

    /// Implements `from-to-www-redirect`: redirects the host's counterpart with or without `www.` to it, unless the
    /// namespace has its own rules for that.
    fn add_www_redirect(&mut self, hosts: &Hosts<'_>) -> Result<(), RouteProblem> {
        const NAME: &str = "from-to-www-redirect";
        let Self { source, host, .. } = *self;
        let other = host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned);
        if !source.annotations.is_on(NAME)
            || hosts.contains_key(&(source.annotations.namespace, other.as_str()))
        {
            return Ok(());
        }
        if !source.claimed_hosts.contains(other.as_str()) {
            return Err(reject(
                NAME,
                format!("{other} must be listed in spec.tls, so that the namespace owns it"),
            ));
        }
        self.add_redirect(
            NAME,
            &other,
            paths::match_all(PathKind::Prefix),
            (308, &format!("$scheme://{host}$request_uri")),
        )
    }

    /// Charges the quota and adds a redirect rule for an annotation. The rule is left out if the Ingress rejects all
    /// requests (it has no policy) or the host uses TLS passthrough.
    fn add_redirect(
        &mut self,
        annotation: &str,
        host: &str,
        matcher: Matcher,
        (status, location): (u16, &str),
    ) -> Result<(), RouteProblem> {
        self.builder.table_quota.take(
            self.source.annotations.namespace,
            2 * quota::rule(host) + location.len() / quota::CERTIFICATE_BYTES,
        )?;
        let location = Template::parse(location).map_err(|error| reject(annotation, error))?;
        if self.policy.is_some() && !self.settings.is_passthrough {
            self.add(
                host,
                matcher,
                Some(to_action(
                    Policy { redirect: Some((status, location)), ..Policy::default() },
                    Vec::new(),
                )),
            );
        }
        Ok(())
    }

    /// Without an action, the rule is closed.
    fn add(&mut self, host: &str, matcher: Matcher, action: Option<Action>) {
        let action = self.add_action(action);
        self.add_rule(host, matcher, action);
    }

    fn add_action(&mut self, action: Option<Action>) -> usize {
        let action = action.unwrap_or_else(|| {
            to_action(
                Policy { is_https_only: self.is_https_only(), ..Policy::default() },
                vec![to_target(1, None)],
            )
        });
        self.builder
            .add_action(Action { route: route_name("Ingress", self.source.object), ..action })
    }

    fn add_rule(&mut self, host: &str, (condition, mut specificity): Matcher, action: usize) {
        let source = self.source;
        if self.policy.is_none() || source.has(Effect::Enforced) {
            specificity.restriction = Restriction::Own;
        }
        let mut conditions = vec![condition];
        // An Ingress wildcard matches exactly one DNS label.
        if host.starts_with('*') {
            conditions.push(Condition::Dots(host.matches('.').count()));
        }
        let rule = self.builder.add_rule(conditions, action);
        let rank = Rank {
            specificity: Reverse(specificity),
            created: object::creation_timestamp(source.object),
            rule,
        };
        // A connection that is passed through goes to the first rule on its port.
        let has_secure_port =
            !self.settings.is_passthrough || source.annotations.is_on("ssl-passthrough");
        for port in
            std::iter::once(source.plain_port).chain(has_secure_port.then_some(source.secure_port))
        {
            self.builder.entries.push(Entry {
                owner: source.owner(),
                namespace: source.annotations.namespace.to_owned(),
                port,
                listener: None,
                host: host.to_owned(),
                rank,
            });
        }
    }
}

/// An ACME server cannot log in. Clients still must not set the headers of the authentication server.
fn exempt_from_login(policy: &mut Policy) {
    policy.basic_auth = None;
    let identity =
        policy.forward_auth.take().map(|server| server.response_headers).unwrap_or_default();
    policy.request_headers.extend(identity.into_iter().map(|name| (name, Template::default())));
}

pub(super) fn to_target(weight: u32, backend: Option<Backend>) -> Target {
    Target { weight, backend, filters: Vec::new() }
}

fn to_action(policy: Policy, targets: Vec<Target>) -> Action {
    Action {
        targets,
        policy: (policy != Policy::default()).then(|| Box::new(policy)),
        ..Action::default()
    }
}
