//! Validation of `cluster.firewall`.

use super::Validator;
use crate::config::{Cidr, Firewall, FirewallRule, IpProtocol, document};

/// The longest list of rules or of networks. The kernel checks them one by one.
const ENTRIES_MAX: usize = 64;

impl Validator<'_> {
    /// Validates `cluster.firewall`. `joinFrom` defaults to `apiFrom`.
    pub(super) fn firewall(&mut self, firewall: &document::Firewall) -> Firewall {
        if firewall.api_from.is_empty() {
            self.problem(
                "cluster.firewall.apiFrom",
                "needs at least one network, or no administrator could reach the API",
            );
        }
        let api_from = self.sources("cluster.firewall.apiFrom", &firewall.api_from);
        let join_from = match &firewall.join_from {
            Some(sources) => self.sources("cluster.firewall.joinFrom", sources),
            None => api_from.clone(),
        };
        self.limit_entries("cluster.firewall.rules", firewall.rules.len());
        let rules = firewall.rules.iter().enumerate().map(|(index, rule)| {
            self.firewall_rule(&format!("cluster.firewall.rules[{index}]"), rule)
        });
        Firewall { api_from, join_from, rules: rules.collect() }
    }

    /// Validates one firewall rule. Without a protocol, it applies to TCP, UDP and SCTP.
    fn firewall_rule(&mut self, field: &str, rule: &document::FirewallRule) -> FirewallRule {
        let protocols = match rule.protocol.as_deref().map(str::to_ascii_uppercase).as_deref() {
            None => vec![IpProtocol::Tcp, IpProtocol::Udp, IpProtocol::Sctp],
            Some("TCP") => vec![IpProtocol::Tcp],
            Some("UDP") => vec![IpProtocol::Udp],
            Some("SCTP") => vec![IpProtocol::Sctp],
            Some(other) => {
                self.problem(
                    format!("{field}.protocol"),
                    format!("must be TCP, UDP or SCTP, found {other:?}"),
                );
                Vec::new()
            }
        };
        self.optional_within(&format!("{field}.port"), Some(rule.port.into()), [1, 65_535]);
        self.optional_within(
            &format!("{field}.endPort"),
            rule.end_port.map(u32::from),
            [rule.port.into(), 65_535],
        );
        let from = self.sources(&format!("{field}.from"), &rule.from);
        FirewallRule {
            protocols,
            first_port: rule.port,
            last_port: rule.end_port.unwrap_or(rule.port),
            from,
        }
    }

    fn sources(&mut self, field: &str, sources: &[String]) -> Vec<Cidr> {
        self.limit_entries(field, sources.len());
        let mut networks = Vec::new();
        for (index, source) in sources.iter().enumerate() {
            let host = source.trim().parse().ok().map(Cidr::host);
            let network = host.or_else(|| self.parsed(&format!("{field}[{index}]"), source.trim()));
            networks.extend(network.map(Cidr::network));
        }
        networks
    }

    fn limit_entries(&mut self, field: &str, count: usize) {
        if count > ENTRIES_MAX {
            self.problem(field, format!("may have at most {ENTRIES_MAX} entries, found {count}"));
        }
    }
}
