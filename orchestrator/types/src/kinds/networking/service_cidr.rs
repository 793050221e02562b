//! ServiceCIDR: a range that Services get their addresses from. The one called `kubernetes` is the machine config's; others can be
//! added. One that is deleted gives no more addresses, and goes when nobody needs it: so its finalizer is there from the start.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::GroupResource;
use crate::cidr::Cidr;
use crate::object::{self, list_at, map_of};
use crate::resource::{Definition, Rules, Scope, Subresource};
use crate::schema::{Mark, by};
use crate::table::{AGE, Column, NAME, name, or_none, since_creation, string};
use crate::validation::{Path, Report};

/// `servicecidrs.networking.k8s.io`
pub const RESOURCE: GroupResource = GroupResource::new("networking.k8s.io", "servicecidrs");

/// The name of the machine config's range.
pub const DEFAULT: &str = "kubernetes";
/// What is taken away when no address of the range is in use.
pub const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";

const MERGE: &[Mark] = &[("ServiceCIDRStatus", "conditions", by("type"))];

pub(in crate::kinds) fn definition() -> Definition {
    Definition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        merge_marks: MERGE,
        ..Definition::new(RESOURCE, "ServiceCIDR", ServiceCidr)
    }
}

/// The ranges of an object of this kind.
pub fn ranges(object: &Value) -> impl Iterator<Item = Cidr> {
    let texts = list_at(object, &["spec", "cidrs"]).iter().filter_map(Value::as_str);
    texts.filter_map(|text| text.parse().ok())
}

struct ServiceCidr;

impl Rules for ServiceCidr {
    fn prepare_create(&self, object: &mut Value) {
        map_of(object).insert("status".to_owned(), json!({}));
        object::add_finalizer(object, FINALIZER);
    }

    fn prepare_update(&self, new: &mut Value, old: &Value) {
        if object::deletion_timestamp(old).is_none() {
            object::add_finalizer(new, FINALIZER);
        }
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let root = Path::Root;
        let path = root.child("spec");
        let path = path.child("cidrs");
        let cidrs = list_at(object, &["spec", "cidrs"]);
        if let Some(old) = old {
            let before = list_at(old, &["spec", "cidrs"]);
            report.immutable(&path, &Value::from(cidrs), &Value::from(before));
            return;
        }
        if cidrs.is_empty() {
            report.required(&path, "at least one CIDR required");
        }
        for (index, text) in cidrs.iter().filter_map(Value::as_str).enumerate() {
            range(report, &path.index(index), text);
        }
        if cidrs.len() > 1 && ranges(object).count() == cidrs.len() {
            let why = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
            report.invalid(&path, cidrs.to_vec(), why);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, string("CIDRs", "The ranges that Services get addresses from."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let cidrs = list_at(object, &["spec", "cidrs"]).iter().filter_map(Value::as_str);
        let cidrs = or_none(&cidrs.collect::<Vec<_>>().join(","));
        vec![name(object), Value::from(cidrs), since_creation(object, now)]
    }
}

fn range(report: &mut Report, path: &Path<'_>, text: &str) {
    let is_v6 = text.split_once('/').is_some_and(|(address, prefix)| {
        address.parse::<std::net::Ipv6Addr>().is_ok() && prefix.parse::<u8>().is_ok()
    });
    match text.parse::<Cidr>() {
        Ok(cidr) if cidr.to_string() == text => {}
        Ok(cidr) => {
            report.invalid(path, text, &format!("must be in canonical form (\"{cidr}\")"));
        }
        Err(_) if is_v6 => report.not_yet(path),
        Err(_) => {
            let why = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64), of at least 4 addresses";
            report.invalid(path, text, why);
        }
    }
}
