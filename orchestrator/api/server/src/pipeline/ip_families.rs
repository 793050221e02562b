//! IPv4/IPv6 dual-stack: the cluster's IP families and their assignment to Services (KEP-563).
//!
//! IPv4 is always the primary family. IPv6 is enabled permanently once a ServiceCIDR specifies the IPv6 pod CIDR. That
//! ServiceCIDR reserves a unique key in the store, so only one such object can exist.

use std::net::IpAddr;

use podium_store::View;
use podium_types::cidr::AllocatableCidr;
use podium_types::kind::resources;
use podium_types::kinds::networking::service_cidr::{self, POD_CIDR};
use podium_types::validation::{Cause, CauseReason};
use podium_types::{ObjectKey, object};
use serde_json::{Value, json};

use super::allocation::invalid;
use super::served_object::parse;

/// Store key of the reservation held by the ServiceCIDR that has the [`POD_CIDR`] annotation.
pub(super) const CLAIM: &str = "/claims/family/ipv6";
pub(super) const IPV4: &str = "IPv4";
pub(super) const IPV6: &str = "IPv6";
const POLICY: &str = "ipFamilyPolicy";
const SINGLE: &str = "SingleStack";
const PREFER: &str = "PreferDualStack";
const REQUIRE: &str = "RequireDualStack";
/// The Service fields that have one entry per IP family, with their singular and plural names for messages.
const LISTS: [(&str, &str, &str); 2] =
    [("clusterIPs", "cluster IP", "cluster IPs"), ("ipFamilies", "IP family", "IP families")];

/// Returns the IPv6 pod CIDR, or `None` in an IPv4-only cluster.
pub(super) fn ipv6_pods(view: &View) -> Option<AllocatableCidr> {
    list_service_cidrs(view).iter().find_map(service_cidr::pod_range)
}

fn list_service_cidrs(view: &View) -> Vec<Value> {
    let prefix = ObjectKey::prefix(&resources::SERVICE_CIDRS, None);
    view.range(&prefix).map(|record| parse(record)).collect()
}

/// Checks that the cluster has an IPv6 pod CIDR if a ServiceCIDR has an IPv6 range, and that the two do not overlap.
pub(super) fn check_range(object: &Value, view: &View) -> Option<Cause> {
    let existing = list_service_cidrs(view);
    let is_update = existing.iter().any(|other| object::name(other) == object::name(object));
    if is_update {
        return None;
    }
    let service_range = service_cidr::ranges(object).find(|range| range.is_ipv6())?;
    let field = format!("metadata.annotations[{POD_CIDR}]");
    let existing_pod_range = existing.iter().find_map(service_cidr::pod_range);
    let pods = match (existing_pod_range, service_cidr::pod_range(object)) {
        (Some(pods), None) | (None, Some(pods)) => pods,
        (Some(pods), Some(other)) => {
            let detail = format!("the cluster already has the IPv6 pod CIDR {pods}");
            return Some(invalid(&field, &json!(other.to_string()), &detail));
        }
        // The kind's validation reports the malformed annotation.
        (None, None) if object::annotation(object, POD_CIDR).is_some() => return None,
        (None, None) => {
            let message = "Required value: the first IPv6 range must specify the pod CIDR (e.g. fd00:10:244::/64)";
            return Some(Cause { reason: CauseReason::Required, field, message: message.into() });
        }
    };
    let detail = format!("overlaps the pods' addresses {pods}");
    service_range
        .overlaps(pods)
        .then(|| invalid("spec.cidrs", &json!([service_range.to_string()]), &detail))
}

/// Defaults a Service's `ipFamilyPolicy` and `ipFamilies`, and drops released `clusterIPs`. `old` is the stored spec or
/// null, and `is_dual_stack` is true in a dual-stack cluster.
pub(super) fn assign(spec: &mut Value, old: &Value, is_dual_stack: bool) -> Result<(), Cause> {
    let is_headless_without_selector = spec["clusterIP"] == "None"
        && spec["selector"].as_object().is_none_or(serde_json::Map::is_empty);
    let policy = [&*spec, old].into_iter().find_map(|candidate| candidate[POLICY].as_str());
    let policy =
        policy.unwrap_or(if is_headless_without_selector { REQUIRE } else { SINGLE }).to_owned();
    spec[POLICY] = json!(policy);
    inherit(spec, old);
    // Existing Services keep their families when the cluster becomes dual-stack.
    let is_unchanged = |field: &str| spec[field] == old[field];
    if policy == PREFER
        && [POLICY, "type", "clusterIPs", "ipFamilies"].into_iter().all(is_unchanged)
    {
        return Ok(());
    }
    check_distinct_families(spec)?;
    release_secondary_family(spec, old, &policy)?;
    // A requested cluster IP without a listed family implies its own.
    let mut families = object::list_at(spec, &["ipFamilies"]).to_vec();
    let addresses = object::list_at(spec, &["clusterIPs"]).iter().filter_map(Value::as_str);
    let implied = addresses.take_while(|address| *address != "None").skip(families.len());
    families.extend(implied.map(|address| json!(if address.contains(':') { IPV6 } else { IPV4 })));
    // A headless Service without a selector may use any family, since its endpoints are user-managed.
    let allows_both = is_dual_stack || is_headless_without_selector;
    if !allows_both && policy == REQUIRE {
        let detail = "this cluster is not configured for dual-stack services";
        return Err(invalid("spec.ipFamilyPolicy", &json!(policy), detail));
    }
    if let Some(index) = families.iter().position(|family| family == IPV6 && !allows_both) {
        let field = format!("spec.ipFamilies[{index}]");
        return Err(invalid(&field, &json!(IPV6), "not configured on this cluster"));
    }
    if families.is_empty() {
        families.push(json!(IPV4));
    }
    // A dual-stack Service gets the other family as its secondary one.
    if allows_both && policy != SINGLE && families.len() == 1 {
        families.push(json!(if families[0] == IPV4 { IPV6 } else { IPV4 }));
    }
    spec["ipFamilies"] = families.into();
    Ok(())
}

/// Syncs `clusterIP` and `clusterIPs` if the client sets only one, and keeps omitted families.
fn inherit(spec: &mut Value, old: &Value) {
    let first_listed = object::list_at(spec, &["clusterIPs"]).first().cloned();
    let primary = spec["clusterIP"].as_str().filter(|address| !address.is_empty()).map(Value::from);
    match (primary, first_listed) {
        (None, Some(first_listed)) => spec["clusterIP"] = first_listed,
        (Some(primary), None) => spec["clusterIPs"] = json!([primary]),
        // The client changed only `clusterIP`, so the list follows it.
        (Some(primary), Some(first_listed))
            if primary != first_listed && spec["clusterIPs"] == old["clusterIPs"] =>
        {
            spec["clusterIPs"] = json!([primary]);
        }
        (None, None) | (Some(_), Some(_)) => {}
    }
    if object::list_at(spec, &["ipFamilies"]).is_empty() {
        spec["ipFamilies"] = object::list_at(old, &["ipFamilies"]).into();
    }
}

/// Rejects two entries of one IP family, which no `ipFamilyPolicy` allows.
fn check_distinct_families(spec: &Value) -> Result<(), Cause> {
    if let [first, second] = object::list_at(spec, &["ipFamilies"])
        && first == second
    {
        let field = "spec.ipFamilies[1]".to_owned();
        let message = format!("Duplicate value: {second}");
        return Err(Cause { reason: CauseReason::Duplicate, field, message });
    }
    let is_ipv6 = |address: &Value| Some(address.as_str()?.parse::<IpAddr>().ok()?.is_ipv6());
    if let [first, second] = object::list_at(spec, &["clusterIPs"])
        && is_ipv6(first).is_some()
        && is_ipv6(first) == is_ipv6(second)
    {
        let detail = "may specify no more than one IP for each IP family";
        return Err(invalid("spec.clusterIPs", &spec["clusterIPs"], detail));
    }
    Ok(())
}

/// Removes a Service's secondary IP family, which is allowed and required only if `ipFamilyPolicy` is `SingleStack`.
fn release_secondary_family(spec: &mut Value, old: &Value, policy: &str) -> Result<(), Cause> {
    let refuse = |detail: String| Err(invalid("spec.ipFamilyPolicy", &json!(policy), &detail));
    for (field, singular, plural) in LISTS {
        let new_entries = object::list_at(spec, &[field]);
        let old_entries = object::list_at(old, &[field]);
        if policy != SINGLE && new_entries.len() == 1 && old_entries.len() > 1 {
            return refuse(format!("must be '{SINGLE}' to release the secondary {singular}"));
        }
        // A switch to `SingleStack` may leave the list as it was, which is then cut to its first entry.
        if policy == SINGLE && new_entries.len() > 1 {
            if new_entries != old_entries {
                return refuse(format!(
                    "must be '{REQUIRE}' or '{PREFER}' when multiple {plural} are specified"
                ));
            }
            spec[field] = json!([old_entries[0]]);
        }
    }
    Ok(())
}
