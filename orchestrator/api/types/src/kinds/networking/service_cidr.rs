//! ServiceCIDR: a range for Service cluster IPs. The one named `kubernetes` comes from the machine config, and more can
//! be added. A finalizer, set at creation, keeps a deleted range until no Service uses it; no new addresses are
//! allocated from it meanwhile.
//!
//! The first IPv6 ServiceCIDR enables IPv6 in the cluster, and sets the pods' IPv6 range with [`POD_CIDR`].

use std::net::IpAddr;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::GroupResource;
use crate::cidr::{AllocatableCidr, LONGEST_EMBEDDING_PREFIX};
use crate::object::{self, ensure_map, list_at};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource};
use crate::schema::{MergeMarker, by};
use crate::table::{AGE, Column, NAME, age_cell, name, or_none, string};
use crate::validation::{Path, Report};

/// The API resource `servicecidrs.networking.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("networking.k8s.io", "servicecidrs");

/// The name of the default ServiceCIDR, whose range comes from the machine config.
pub const DEFAULT: &str = "kubernetes";
/// The finalizer that is removed once no address in the range is in use.
pub const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// The annotation with the pods' IPv6 range, in which each pod's address is the [`AllocatableCidr::embed_ipv4`] of its IPv4
/// address. Only one ServiceCIDR has this annotation, and keeps it permanently.
pub const POD_CIDR: &str = "podium.dev/pod-cidr";

const MERGE: &[MergeMarker] = &[("ServiceCIDRStatus", "conditions", by("type"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "ServiceCIDR", ServiceCidr)
    }
}

/// The ranges of a ServiceCIDR.
pub fn ranges(object: &Value) -> impl Iterator<Item = AllocatableCidr> {
    let texts = list_at(object, &["spec", "cidrs"]).iter().filter_map(Value::as_str);
    texts.filter_map(|text| text.parse().ok())
}

/// The pods' IPv6 range, if this object sets it.
#[must_use]
pub fn pod_range(object: &Value) -> Option<AllocatableCidr> {
    pod_range_of(object::annotation(object, POD_CIDR)?)
}

/// Parses a value of [`POD_CIDR`].
#[must_use]
pub fn pod_range_of(text: &str) -> Option<AllocatableCidr> {
    let range = text.parse::<AllocatableCidr>().ok()?;
    (range.is_ipv6() && range.prefix() <= LONGEST_EMBEDDING_PREFIX).then_some(range)
}

struct ServiceCidr;

impl Rules for ServiceCidr {
    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({}));
        object::add_finalizer(object, FINALIZER);
    }

    fn prepare_update(&self, new: &mut Value, old: &Value) {
        if object::deletion_timestamp(old).is_none() {
            object::add_finalizer(new, FINALIZER);
        }
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        validate_pod_range(report, object, old);
        let root = Path::Root;
        let path = root.child("spec");
        let path = path.child("cidrs");
        let cidrs = list_at(object, &["spec", "cidrs"]);
        if let Some(old) = old {
            let old_cidrs = list_at(old, &["spec", "cidrs"]);
            if cidrs.len() != old_cidrs.len() {
                return report.immutable(&path, &Value::from(cidrs), &Value::from(old_cidrs));
            }
            for (index, (new, old)) in cidrs.iter().zip(old_cidrs).enumerate() {
                report.immutable(&path.index(index), new, old);
            }
            return;
        }
        if cidrs.is_empty() {
            report.required(&path, "at least one CIDR required");
        }
        for (index, text) in cidrs.iter().filter_map(Value::as_str).enumerate() {
            validate_range(report, &path.index(index), text);
        }
        let ipv6_count = ranges(object).filter(|range| range.is_ipv6()).count();
        if ipv6_count > 1 || ranges(object).count() - ipv6_count > 1 {
            let detail = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
            report.invalid(&path, cidrs.to_vec(), detail);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, string("CIDRs", "The ranges that Services get addresses from."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let cidrs = list_at(object, &["spec", "cidrs"]).iter().filter_map(Value::as_str);
        let cidrs = or_none(&cidrs.collect::<Vec<_>>().join(","));
        vec![name(object), Value::from(cidrs), age_cell(object, now)]
    }
}

/// Validates the annotation [`POD_CIDR`], which cannot change after creation.
fn validate_pod_range(report: &mut Report, object: &Value, old: Option<&Value>) {
    let path = Path::Root.child("metadata");
    let path = path.child("annotations");
    let path = path.key(POD_CIDR);
    let text = object::annotation(object, POD_CIDR);
    if let Some(old) = old {
        report.immutable(&path, &text.into(), &object::annotation(old, POD_CIDR).into());
        return;
    }
    let Some(text) = text else { return };
    if pod_range_of(text).is_none() {
        let detail =
            "must be an IPv6 CIDR with a prefix of at most 96 bits, (e.g. fd00:10:244::/64)";
        report.invalid(&path, text, detail);
    } else if !ranges(object).any(AllocatableCidr::is_ipv6) {
        report.forbidden(&path, "requires an IPv6 CIDR in spec.cidrs");
    } else {
        validate_range(report, &path, text);
    }
}

fn validate_range(report: &mut Report, path: &Path<'_>, text: &str) {
    match text.parse::<AllocatableCidr>() {
        Ok(cidr) if is_special(cidr) => {
            report.invalid(path, text, "must contain only global or unique local addresses");
        }
        Ok(cidr) if cidr.to_string() == text => {}
        Ok(cidr) => {
            report.invalid(path, text, &format!("must be in canonical form (\"{cidr}\")"));
        }
        Err(_) => {
            let detail = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64), of at least 4 addresses";
            report.invalid(path, text, detail);
        }
    }
}

/// Whether an IPv6 range extends beyond 2000::/3 and fc00::/7, into space such as loopback, link-local and multicast
/// (RFC 4291).
fn is_special(range: AllocatableCidr) -> bool {
    let block = |first: u16, prefix| {
        AllocatableCidr::new(IpAddr::from([first, 0, 0, 0, 0, 0, 0, 0]), prefix)
    };
    range.is_ipv6() && !block(0x2000, 3).contains(range) && !block(0xfc00, 7).contains(range)
}
