//! Dual-stack validation of a Service's IP families and cluster IPs (KEP-563). The API server, which knows the cluster's families, assigns
//! them.

use std::net::IpAddr;

use serde_json::{Value, json};

use crate::object::list_at;
use crate::validation::{Path, Report};

const FAMILIES: [&str; 2] = ["IPv4", "IPv6"];

pub(super) fn validate(report: &mut Report, object: &Value, old: Option<&Value>) {
    let path = Path::Root.child("spec");
    let families = list_at(object, &["spec", "ipFamilies"]);
    let list = path.child("ipFamilies");
    for (index, family) in families.iter().enumerate() {
        report.one_of(&list.index(index), family, &FAMILIES);
        if families[..index].contains(family) {
            report.duplicate(&list.index(index), family.clone());
        }
    }
    let given = list_at(object, &["spec", "clusterIPs"]);
    let list = path.child("clusterIPs");
    addresses(report, &list, given, families);
    let before = old.and_then(|old| list_at(old, &["spec", "clusterIPs"]).get(1));
    if let (Some(before), Some(now)) = (before, given.get(1))
        && before != now
    {
        report.invalid(&list.index(1), json!([now]), "may not change once set");
    }
}

fn addresses(report: &mut Report, path: &Path<'_>, given: &[Value], families: &[Value]) {
    if given.len() > FAMILIES.len() {
        return report.invalid(path, given.to_vec(), "may only hold up to 2 values");
    }
    if given.len() > 1 && given.iter().any(|it| it == "None") {
        return report.invalid(path, given.to_vec(), "'None' must be the first and only value");
    }
    for (index, text) in given.iter().filter_map(Value::as_str).enumerate() {
        let Ok(address) = text.parse::<IpAddr>() else { continue };
        let canonical = address.to_canonical().to_string();
        let own = FAMILIES[usize::from(address.is_ipv6())];
        if canonical != text {
            let why = format!("must be in canonical form (\"{canonical}\")");
            report.invalid(&path.index(index), text, &why);
        } else if let Some(family) = families.get(index).and_then(Value::as_str)
            && family != own
            && FAMILIES.contains(&family)
        {
            let why = format!("expected an {family} value as indicated by `ipFamilies[{index}]`");
            report.invalid(&path.index(index), text, &why);
        }
    }
}
