//! StubDomain (`podium.dev/v1`, cluster-scoped): a DNS domain whose queries from pods are forwarded to specific
//! nameservers.
//!
//! The object's name is the domain, so two objects cannot conflict.
//!
//! Forwarding is in `podium_dns`.

use std::net::{IpAddr, SocketAddr};

use jiff::Timestamp;
use serde_json::Value;

use crate::object::{self, list_at};
use crate::resource::{ResourceDefinition, Rules, Scope, SystemWrites};
use crate::table::{AGE, Column, NAME, age_cell, name, string};
use crate::validation::{Path, Report};
use crate::{GroupResource, names};

/// The API resource `stubdomains.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "stubdomains");

/// The domain that the cluster DNS serves itself.
const CLUSTER_DOMAIN: &str = "cluster.local";
/// Maximum number of nameservers per StubDomain, because every node monitors each one that stops responding.
const NAMESERVERS_MAX: usize = 8;
const PORT: u16 = 53;

/// A StubDomain's nameservers, in order.
#[must_use]
pub fn nameservers(object: &Value) -> Vec<SocketAddr> {
    nameserver_entries(object).filter_map(parse_nameserver).collect()
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        has_generation: true,
        system_writes: Some(SystemWrites::Admitted),
        ..ResourceDefinition::new(RESOURCE, "StubDomain", StubDomain)
    }
}

struct StubDomain;

impl Rules for StubDomain {
    fn name_errors(&self, name: &str) -> Vec<String> {
        let mut reasons = names::dns_subdomain(name);
        if name.split('.').any(|label| label.len() > 63) {
            reasons.push("must have at most 63 characters between two dots".to_owned());
        }
        if format!(".{name}").ends_with(&format!(".{CLUSTER_DOMAIN}")) {
            reasons.push(format!(
                "{CLUSTER_DOMAIN} is served by the cluster DNS and cannot be forwarded"
            ));
        }
        reasons
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let spec = Path::Root.child("spec");
        let path = spec.child("nameservers");
        match nameserver_entries(object).count() {
            0 => report.required(
                &path,
                &format!("must list at least one nameserver for {}", object::name(object)),
            ),
            count if count > NAMESERVERS_MAX => report.too_many(&path, count, NAMESERVERS_MAX),
            _ => {}
        }
        let mut seen = Vec::new();
        for (index, text) in nameserver_entries(object).enumerate() {
            match parse_nameserver(text) {
                None => {
                    let detail = "must be a unicast IP address with an optional port (192.0.2.1, 192.0.2.1:8600, [2001:db8::1]:53)";
                    report.invalid(&path.index(index), text, detail);
                }
                Some(server) if seen.contains(&server) => {
                    report.duplicate(&path.index(index), text);
                }
                Some(server) => seen.push(server),
            }
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, string("Nameservers", "Nameservers, in query order."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let servers = nameserver_entries(object).collect::<Vec<_>>().join(",");
        vec![name(object), servers.into(), age_cell(object, now)]
    }
}

fn nameserver_entries(object: &Value) -> impl Iterator<Item = &str> {
    list_at(object, &["spec", "nameservers"]).iter().map(|entry| entry.as_str().unwrap_or_default())
}

fn parse_nameserver(text: &str) -> Option<SocketAddr> {
    let plain = || text.parse::<IpAddr>().ok().map(|address| SocketAddr::new(address, PORT));
    let server: SocketAddr = text.parse().ok().or_else(plain)?;
    (server.port() != 0 && !server.ip().is_unspecified() && !server.ip().is_multicast())
        .then_some(server)
}
