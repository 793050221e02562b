//! Dual-stack validation of a Service's IP families and cluster IPs (KEP-563). The API server, which knows the
//! cluster's families, assigns them.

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
    let cluster_ips = list_at(object, &["spec", "clusterIPs"]);
    let list = path.child("clusterIPs");
    validate_addresses(report, &list, cluster_ips, families);
    let old_secondary = old.and_then(|old| list_at(old, &["spec", "clusterIPs"]).get(1));
    if let Some(old_secondary) = old_secondary
        && let Some(secondary) = cluster_ips.get(1)
        && old_secondary != secondary
    {
        report.invalid(&list.index(1), json!([secondary]), "may not change once set");
    }
}

/// Requires each cluster IP to be canonical and of the IP family at the same index.
fn validate_addresses(
    report: &mut Report,
    path: &Path<'_>,
    cluster_ips: &[Value],
    families: &[Value],
) {
    if cluster_ips.len() > FAMILIES.len() {
        return report.invalid(path, cluster_ips.to_vec(), "may only hold up to 2 values");
    }
    if cluster_ips.len() > 1 && cluster_ips.iter().any(|address| address == "None") {
        return report.invalid(
            path,
            cluster_ips.to_vec(),
            "'None' must be the first and only value",
        );
    }
    for (index, text) in cluster_ips.iter().filter_map(Value::as_str).enumerate() {
        let Ok(address) = text.parse::<IpAddr>() else { continue };
        let canonical = address.to_canonical().to_string();
        let address_family = FAMILIES[usize::from(address.is_ipv6())];
        if canonical != text {
            let detail = format!("must be in canonical form (\"{canonical}\")");
            report.invalid(&path.index(index), text, &detail);
        } else if let Some(family) = families.get(index).and_then(Value::as_str)
            && family != address_family
            && FAMILIES.contains(&family)
        {
            let detail =
                format!("expected an {family} value as indicated by `ipFamilies[{index}]`");
            report.invalid(&path.index(index), text, &detail);
        }
    }
}
