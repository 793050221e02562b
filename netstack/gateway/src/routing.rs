//! The gateway's route table, compiled for matching requests. Parts that are expensive to build are reused from the
//! previous table: TLS keys, regular expressions and backend connections.
//!
//! An entry that fails to compile matches no request. The controller that builds the table validates entries with the
//! same functions.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use http::request::Parts;
use ipnet::IpNet;
use regex_automata::meta::Regex;
use rustls::ServerConfig;
use rustls::server::StoresServerSessions;
use rustls::sign::CertifiedKey;

use crate::backend::Pool;
use crate::backend_tls::Connector;
use crate::path::decoded;
use crate::policy::Policy;
use crate::request::CompiledPolicy;
use crate::table::{
    self, Backend, Certificate, Condition, Filter, StringMatch, Table, Target, TlsMode,
    VirtualHost, covering,
};
use crate::{path, tls};

/// A route table compiled for request matching.
#[derive(Default)]
pub(crate) struct Routing {
    pub(crate) ports: BTreeMap<u16, Port>,
    pub(crate) tcp_ports: BTreeMap<u16, Arc<Action>>,
    pub(crate) udp_ports: BTreeMap<u16, Arc<Action>>,
    pub(crate) public_ports: BTreeMap<u16, u16>,
    pub(crate) private_ports: BTreeMap<u16, BTreeSet<IpAddr>>,
    acme_hosts: BTreeMap<String, String>,
    pub(crate) trusted_proxies: Vec<IpNet>,
    pub(crate) proxy_protocol_sources: Vec<IpNet>,
    pub(crate) contested_paths: BTreeMap<String, Vec<table::ClaimedPath>>,
    default_tls_configs: BTreeMap<u16, Arc<ServerConfig>>,
    uses_client_certificates: bool,
    rules: Vec<table::Rule>,
    actions: Vec<Arc<Action>>,
    /// Connection pools by backend name.
    pub(crate) pools: BTreeMap<String, Arc<Pool>>,
    expressions: HashMap<String, Regex>,
    keys: HashMap<Certificate, Arc<CertifiedKey>>,
    tls_configs: BTreeMap<Vec<usize>, Arc<ServerConfig>>,
}

/// A [`table::Port`] whose hosts take one lookup to find.
pub(crate) struct Port {
    pub(crate) is_secure: bool,
    sites: HashMap<String, VirtualHost>,
}

impl From<table::Port> for Port {
    fn from(table::Port { is_secure, sites }: table::Port) -> Self {
        Self { is_secure, sites: sites.into_iter().collect() }
    }
}

/// The routing state that one request needs, so that the request does not keep the whole table alive.
pub(crate) struct Action {
    pub(crate) route: Arc<str>,
    pub(crate) spec: table::Action,
    pub(crate) policy: Option<Box<CompiledPolicy>>,
    pools: BTreeMap<String, Arc<Pool>>,
    sequence: AtomicU32,
}

impl Routing {
    /// Compiles `table`, reusing parts of `self`.
    pub(crate) fn next(&self, table: Table, sessions: &Arc<dyn StoresServerSessions>) -> Self {
        let Table {
            ports,
            tcp_ports,
            udp_ports,
            public_ports,
            private_ports,
            rules,
            actions,
            access_policies,
            certificates,
            backend_tls,
            acme_hosts,
            trusted_proxies,
            proxy_protocol_sources,
            default_certificates,
            contested_paths,
        } = table;
        let mut next = Self::default();
        next.add_actions(actions, access_policies, backend_tls, self);
        next.add_expressions(&rules, self);
        next.add_keys(&certificates, self);
        for virtual_host in ports.values().flat_map(|port| port.sites.values()) {
            if let TlsMode::Terminate(certificate_ids) = &virtual_host.tls_mode
                && !next.tls_configs.contains_key(certificate_ids)
            {
                let keys = certificate_ids
                    .iter()
                    .filter_map(|index| next.keys.get(certificates.get(*index)?));
                if let Some(config) = tls::config(keys.cloned().collect(), sessions) {
                    next.tls_configs.insert(certificate_ids.clone(), config);
                }
            }
        }
        for (port, index) in default_certificates {
            let key = certificates.get(index).and_then(|certificate| next.keys.get(certificate));
            if let Some(config) = key.and_then(|key| tls::config(vec![Arc::clone(key)], sessions)) {
                next.default_tls_configs.insert(port, config);
            }
        }
        let resolve =
            |(port, index): (u16, usize)| Some((port, Arc::clone(next.actions.get(index)?)));
        let tcp_ports = tcp_ports.into_iter().filter_map(resolve).collect();
        let udp_ports = udp_ports.into_iter().filter_map(resolve).collect();
        Self {
            ports: ports.into_iter().map(|(number, port)| (number, port.into())).collect(),
            tcp_ports,
            udp_ports,
            public_ports,
            private_ports,
            acme_hosts,
            trusted_proxies,
            proxy_protocol_sources,
            contested_paths,
            rules,
            ..next
        }
    }

    /// A backend keeps its pool from the `previous` table unless its TLS settings have changed.
    fn add_actions(
        &mut self,
        actions: Vec<table::Action>,
        access_policies: Vec<Policy>,
        backend_tls: Vec<table::BackendTls>,
        previous: &Self,
    ) {
        let connectors: Vec<_> =
            backend_tls.into_iter().map(Connector::new).map(Arc::new).collect();
        let shared_policies: Vec<_> = access_policies
            .into_iter()
            .map(|policy| Arc::new(CompiledPolicy::new(policy, &[])))
            .collect();
        for mut spec in actions {
            let policy = spec.policy.take();
            let policy =
                policy.map(|policy| Box::new(CompiledPolicy::new(*policy, &shared_policies)));
            let mut pools = BTreeMap::new();
            for Backend { name, tls, .. } in backends(&spec, policy.as_deref()) {
                let tls = tls.map(|index| &connectors[index]);
                let reused = previous.pools.get(name).filter(|pool| pool.uses(tls)).cloned();
                let pool = self
                    .pools
                    .entry(name.clone())
                    .or_insert_with(|| reused.unwrap_or_else(|| Arc::new(Pool::new(tls.cloned()))));
                pools.insert(name.clone(), Arc::clone(pool));
            }
            let route = spec.route.as_str().into();
            self.uses_client_certificates |=
                policy.as_ref().is_some_and(|policy| policy.checks_client_certificate());
            self.actions.push(Arc::new(Action {
                route,
                spec,
                policy,
                pools,
                sequence: AtomicU32::new(0),
            }));
        }
    }

    fn add_expressions(&mut self, rules: &[table::Rule], previous: &Self) {
        for pattern in rules.iter().flat_map(|rule| &rule.conditions).filter_map(pattern) {
            let reused = previous.expressions.get(pattern).cloned();
            if let Some(regex) = reused.or_else(|| table::expression(pattern).ok()) {
                self.expressions.insert(pattern.to_owned(), regex);
            }
        }
    }

    fn add_keys(&mut self, certificates: &[Certificate], previous: &Self) {
        for certificate in certificates {
            let reused = previous.keys.get(certificate).cloned();
            if let Some(key) = reused.or_else(|| certificate.load().ok().map(Arc::new)) {
                self.keys.insert(certificate.clone(), key);
            }
        }
    }

    /// Returns the key authorization if the request is an HTTP-01 challenge for a host that uses ACME. Any token is
    /// answered, because the response is useful only to the holder of the account key.
    pub(crate) fn key_authorization(&self, host: &str, path: &str) -> Option<String> {
        let token = path.strip_prefix(table::ACME_PATH)?;
        let thumbprint = self.acme_hosts.get(host)?;
        let is_base64url =
            token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        (is_base64url && !token.is_empty()).then(|| format!("{token}.{thumbprint}"))
    }

    /// Whether a local port serves what arrives at this local address.
    pub(crate) fn serves_address(&self, port: u16, address: IpAddr) -> bool {
        let allowed = self.private_ports.get(&port);
        allowed.is_none_or(|allowed| allowed.contains(&address.to_canonical()))
    }

    /// The names of all routes.
    pub(crate) fn routes(&self) -> impl Iterator<Item = &str> {
        self.actions.iter().map(|action| &*action.route)
    }

    /// Finds the virtual host for a lower-case host name.
    pub(crate) fn virtual_host(&self, port: u16, host: &str) -> Option<&VirtualHost> {
        let sites = &self.ports.get(&port)?.sites;
        covering(host).find_map(|host| sites.get(&*host))
    }

    /// Returns whether any host on the port has a certificate.
    pub(crate) fn terminates_tls(&self, port: u16) -> bool {
        let mut hosts = self.ports.get(&port).into_iter().flat_map(|port| port.sites.values());
        hosts.any(|host| matches!(host.tls_mode, TlsMode::Terminate(_)))
    }

    /// The TLS server config for a server name that matches no host.
    pub(crate) fn default_tls_config(&self, port: u16) -> Option<&Arc<ServerConfig>> {
        self.default_tls_configs.get(&port)
    }

    /// Returns the TLS server config for this list of certificates. It requests a client certificate if any rule of the
    /// virtual host checks one.
    pub(crate) fn tls_config(
        &self,
        virtual_host: &VirtualHost,
        certificate_ids: &[usize],
    ) -> Option<Arc<ServerConfig>> {
        let config = self.tls_configs.get(certificate_ids)?;
        let mut policies = virtual_host
            .rules
            .iter()
            .filter_map(|rule| self.actions.get(self.rules.get(*rule)?.action)?.policy.as_ref());
        if self.uses_client_certificates
            && policies.any(|policy| policy.checks_client_certificate())
        {
            return tls::request_client_certificate(config);
        }
        Some(Arc::clone(config))
    }

    /// The action of a virtual host's first rule, which handles TLS passthrough connections.
    pub(crate) fn first(&self, virtual_host: &VirtualHost) -> Option<Arc<Action>> {
        self.actions.get(self.rules.get(*virtual_host.rules.first()?)?.action).cloned()
    }

    /// Finds a request's action and the length of the matched path prefix.
    pub(crate) fn find(
        &self,
        virtual_host: &VirtualHost,
        host: &str,
        head: &Parts,
    ) -> Option<(Arc<Action>, usize)> {
        let rules = virtual_host.rules.iter().filter_map(|index| self.rules.get(*index));
        let text = OnceCell::new();
        let matching = rules.filter(|rule| {
            rule.conditions.iter().all(|condition| self.is_met(condition, host, head, &text))
        });
        let mut blocker = None;
        for rule in matching {
            let action = self.actions.get(rule.action)?;
            if action.spec.is_blocker {
                blocker = blocker.or(Some(action));
                continue;
            }
            if let Some(blocker) = blocker
                && action.forwards()
            {
                return Some((Arc::clone(blocker), 0));
            }
            let prefix = rule.conditions.iter().find_map(|condition| match condition {
                Condition::Prefix(prefix) => decoded::match_start(head.uri.path(), prefix, u8::eq),
                _ => None,
            });
            return Some((Arc::clone(action), prefix.unwrap_or_default()));
        }
        None
    }

    /// Whether a request meets one condition of a rule. `decoded_text` caches the percent-decoded path across calls.
    fn is_met<'a>(
        &self,
        condition: &Condition,
        host: &str,
        head: &'a Parts,
        decoded_text: &OnceCell<Cow<'a, str>>,
    ) -> bool {
        let path = head.uri.path();
        let find_end = |start: &str| decoded::match_start(path, start, u8::eq);
        match condition {
            Condition::Dots(dots) => host.matches('.').count() == *dots,
            Condition::Path(StringMatch::Exact(exact)) => find_end(exact) == Some(path.len()),
            Condition::Path(pattern) => self.matches_text(pattern, path.as_bytes()),
            Condition::DecodedPath(pattern) => {
                let text = decoded_text.get_or_init(|| decoded::to_text(path));
                self.expressions.get(pattern).is_some_and(|regex| regex.is_match(&**text))
            }
            Condition::StartsWith(start) => {
                decoded::match_start(path, start, u8::eq_ignore_ascii_case).is_some()
            }
            Condition::Prefix(prefix) => find_end(prefix)
                .is_some_and(|end| matches!(path.as_bytes().get(end), None | Some(b'/'))),
            Condition::StartsWithExactly(start) => find_end(start).is_some(),
            Condition::Method(method) => head.method.as_str() == method,
            Condition::Header(name, text) => {
                // Repeated headers form one list (RFC 9110, 5.3).
                let lines = head.headers.get_all(name.as_str()).into_iter();
                let lines: Vec<&[u8]> = lines.map(http::HeaderValue::as_bytes).collect();
                !lines.is_empty() && self.matches_text(text, &lines.join(&b','))
            }
            Condition::Query(name, text) => {
                let pairs = head.uri.query().unwrap_or_default().split('&');
                let mut pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
                let parameter = pairs.find(|(key, _)| path::unescape(key) == name.as_bytes());
                parameter.is_some_and(|(_, value)| self.matches_text(text, &path::unescape(value)))
            }
        }
    }

    fn matches_text(&self, text: &StringMatch, value: &[u8]) -> bool {
        match text {
            StringMatch::Exact(text) => text.as_bytes() == value,
            StringMatch::Like(pattern) => {
                self.expressions.get(pattern).is_some_and(|regex| regex.is_match(value))
            }
        }
    }
}

impl Action {
    /// Whether a request can reach a backend.
    fn forwards(&self) -> bool {
        let is_redirect = |filter: &Filter| matches!(filter, Filter::Redirect(_));
        self.iter_backends().any(Option::is_some) && !self.spec.filters.iter().any(is_redirect)
    }

    fn iter_backends(&self) -> impl Iterator<Item = &Option<Backend>> {
        self.spec.targets.iter().map(|target| &target.backend)
    }

    /// Whether a request would evade this action if `chosen` served it. A rule also protects a path by redirecting it,
    /// or by sending it to another backend, such as a login proxy.
    pub(crate) fn is_evaded_by(&self, chosen: &Self) -> bool {
        if !self.forwards() || !self.iter_backends().eq(chosen.iter_backends()) {
            return chosen.forwards();
        }
        let Some(policy) = &self.policy else { return false };
        let is_shared = |index: &usize| {
            chosen.policy.as_ref().is_some_and(|other| other.spec.access_policies.contains(index))
        };
        // The paths of an Ingress have the same rules.
        (policy.spec.restricts_access() && self.route != chosen.route)
            || !policy.spec.access_policies.iter().all(is_shared)
    }

    /// Whether a connection or datagram may pass although the gateway cannot read its requests.
    pub(crate) fn admits_tunnel(&self, address: IpAddr) -> bool {
        self.policy.as_ref().is_none_or(|policy| policy.admits_tunnel(address))
    }

    /// Returns the next sample for weighted backend selection. The samples form a golden-ratio sequence, which is
    /// evenly distributed even when short.
    pub(crate) fn draw(&self) -> u32 {
        self.sequence.fetch_add(0x9E37_79B9, Ordering::Relaxed)
    }

    /// Selects a target by weight, using a `sample` that is evenly distributed over all `u32` values.
    pub(crate) fn target(&self, sample: u32) -> Option<&Target> {
        let total =
            self.spec.targets.iter().fold(0, |sum, target| target.weight.saturating_add(sum));
        let point = below(total, sample);
        let mut cumulative_weight = 0;
        self.spec.targets.iter().find(|target| {
            cumulative_weight = target.weight.saturating_add(cumulative_weight);
            point < cumulative_weight
        })
    }

    /// Selects a backend by weight for a new connection or UDP session.
    pub(crate) fn next_pool(&self) -> Option<&Arc<Pool>> {
        self.pool(self.target(self.draw())?.backend.as_ref()?)
    }

    /// Returns whether the endpoint belongs to a backend that receives traffic.
    pub(crate) fn has_endpoint(&self, endpoint: SocketAddr) -> bool {
        let targets = self.spec.targets.iter().filter(|target| target.weight > 0);
        let mut pools = targets.filter_map(|target| self.pool(target.backend.as_ref()?));
        pools.any(|pool| pool.contains(endpoint))
    }

    pub(crate) fn pool(&self, backend: &Backend) -> Option<&Arc<Pool>> {
        self.pools.get(&backend.name)
    }
}

/// Scales `sample` from the whole `u32` range to `0..bound`.
pub(crate) fn below(bound: u32, sample: u32) -> u32 {
    (u64::from(bound).saturating_mul(u64::from(sample)) >> 32) as u32
}

fn backends<'a>(
    action: &'a table::Action,
    policy: Option<&'a CompiledPolicy>,
) -> impl Iterator<Item = &'a Backend> {
    let filters =
        action.filters.iter().chain(action.targets.iter().flat_map(|target| &target.filters));
    let mirrors = filters.filter_map(|filter| match filter {
        Filter::Mirror(backend, ..) => Some(backend),
        _ => None,
    });
    let policies = policy.into_iter().flat_map(CompiledPolicy::iter_access_rules);
    let authentication =
        policies.filter_map(|policy| Some(&policy.spec.forward_auth.as_ref()?.backend));
    action
        .targets
        .iter()
        .filter_map(|target| target.backend.as_ref())
        .chain(mirrors)
        .chain(authentication)
}

fn pattern(condition: &Condition) -> Option<&str> {
    match condition {
        Condition::Path(StringMatch::Like(pattern))
        | Condition::DecodedPath(pattern)
        | Condition::Header(_, StringMatch::Like(pattern))
        | Condition::Query(_, StringMatch::Like(pattern)) => Some(pattern),
        _ => None,
    }
}
