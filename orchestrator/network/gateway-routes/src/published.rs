//! Lists the URLs that a route table serves, and predicts another table's answers to them, for `podium plan`.

use std::fmt;

use podium_gateway_table::{
    Action, Condition, Filter, Rule, StringMatch, VirtualHost, covering, expression,
};
use podium_types::ObjectKey;

use crate::Translation;

/// A request that one rule matches.
#[derive(Debug, Clone)]
pub struct Url {
    /// The port on the node, which also stands for the address.
    local_port: u16,
    public_port: u16,
    is_secure: bool,
    /// A name, a wildcard, or empty for any.
    host: String,
    path: String,
    /// The request meets these, even if they are not about the path.
    conditions: Vec<Condition>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Forwards(Forwarding),
    Redirects,
    Refuses,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Forwarding {
    /// As `Kind/namespace/name`.
    pub route: String,
    /// The path of the rule.
    pub path: String,
    pub services: Vec<ObjectKey>,
    pub is_restricted: bool,
}

impl Translation {
    /// Lists a request for each HTTP rule that forwards.
    #[must_use]
    pub fn list_urls(&self) -> Vec<(Url, Forwarding)> {
        let mut urls = Vec::new();
        for (local_port, port) in &self.table.ports {
            for (host, virtual_host) in &port.sites {
                for rule in self.list_rules(virtual_host) {
                    let url = Url {
                        local_port: *local_port,
                        public_port: *self.table.public_ports.get(local_port).unwrap_or(local_port),
                        is_secure: port.is_secure,
                        host: host.clone(),
                        path: find_path(rule).to_owned(),
                        conditions: rule.conditions.clone(),
                    };
                    // An earlier rule may get the request instead.
                    if let Some(Answer::Forwards(forwarding)) = self.answer(&url) {
                        urls.push((url, forwarding));
                    }
                }
            }
        }
        urls
    }

    /// Returns `None` if no rule matches.
    #[must_use]
    pub fn answer(&self, url: &Url) -> Option<Answer> {
        self.answer_at(url.local_port, url)
    }

    /// Returns the answers at all addresses and ports. Plain HTTP does not replace HTTPS.
    #[must_use]
    pub fn answer_anywhere(&self, url: &Url) -> Vec<Answer> {
        let ports = self.table.ports.iter().filter(|(_, port)| port.is_secure || !url.is_secure);
        ports.filter_map(|(number, _)| self.answer_at(*number, url)).collect()
    }

    fn answer_at(&self, local_port: u16, url: &Url) -> Option<Answer> {
        let port = self.table.ports.get(&local_port)?;
        let virtual_host = covering(&url.host).find_map(|host| port.sites.get(&*host))?;
        let mut rules = self.list_rules(virtual_host);
        let rule =
            rules.find(|rule| rule.conditions.iter().all(|condition| url.meets(condition)))?;
        let action = self.table.actions.get(rule.action)?;
        if is_redirect(action, port.is_secure) {
            return Some(Answer::Redirects);
        }
        let mut backends = action.targets.iter().filter_map(|it| it.backend.as_ref()).peekable();
        if action.is_blocker || backends.peek().is_none() {
            return Some(Answer::Refuses);
        }
        let services = backends.filter_map(|backend| self.backends.get(&backend.name));
        Some(Answer::Forwards(Forwarding {
            route: action.route.clone(),
            path: find_path(rule).to_owned(),
            services: services.map(|port| port.service.clone()).collect(),
            is_restricted: action.policy.as_ref().is_some_and(|policy| {
                policy.restricts_access() || !policy.access_policies.is_empty()
            }),
        }))
    }

    fn list_rules<'a>(&'a self, host: &'a VirtualHost) -> impl Iterator<Item = &'a Rule> {
        host.rules.iter().filter_map(|index| self.table.rules.get(*index))
    }
}

fn is_redirect(action: &Action, is_secure: bool) -> bool {
    let policy = action.policy.as_ref();
    policy.is_some_and(|it| it.redirect.is_some() || (it.is_https_only && !is_secure))
        || action.filters.iter().any(|filter| matches!(filter, Filter::Redirect(_)))
}

/// Returns the path or the expression that a rule matches.
fn find_path(rule: &Rule) -> &str {
    let path = rule.conditions.iter().find_map(|condition| match condition {
        Condition::Path(StringMatch::Exact(path) | StringMatch::Like(path))
        | Condition::DecodedPath(path)
        | Condition::Prefix(path)
        | Condition::StartsWith(path)
        | Condition::StartsWithExactly(path) => Some(path.as_str()),
        _ => None,
    });
    path.filter(|path| !path.is_empty()).unwrap_or("/")
}

impl Url {
    fn meets(&self, condition: &Condition) -> bool {
        if self.conditions.contains(condition) {
            return true;
        }
        let path = &self.path;
        match condition {
            Condition::Dots(dots) => self.host.matches('.').count() == *dots,
            Condition::Path(StringMatch::Exact(exact)) => {
                // A rule for a prefix stands for the paths below it too.
                exact == path && self.conditions.iter().any(|it| matches!(it, Condition::Path(_)))
            }
            Condition::Path(StringMatch::Like(pattern)) | Condition::DecodedPath(pattern) => {
                expression(pattern).is_ok_and(|regex| regex.is_match(path.as_str()))
            }
            Condition::Prefix(prefix) => path
                .strip_prefix(prefix.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
            Condition::StartsWith(start) => {
                path.get(..start.len()).is_some_and(|it| it.eq_ignore_ascii_case(start))
            }
            Condition::StartsWithExactly(start) => path.starts_with(start.as_str()),
            Condition::Method(_) | Condition::Header(..) | Condition::Query(..) => false,
        }
    }
}

impl fmt::Display for Url {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scheme, default_port) = if self.is_secure { ("https", 443) } else { ("http", 80) };
        let host = if self.host.is_empty() { "*" } else { &self.host };
        write!(formatter, "{scheme}://{host}")?;
        if self.public_port != default_port {
            write!(formatter, ":{}", self.public_port)?;
        }
        formatter.write_str(&self.path)
    }
}
