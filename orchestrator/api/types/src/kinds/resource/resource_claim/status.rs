//! Validation of a ResourceClaim's status: its allocation, its consumers and the drivers' reports.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::Value;

use super::{request_reference, request_references};
use crate::kinds::core::pod;
use crate::kinds::resource::device_class::{LIST_MAX, configuration, driver, opaque_data};
use crate::kinds::resource::resource_slice::device::binding_conditions;
use crate::kinds::resource::resource_slice::pool_name;
use crate::validation::{Path, Report, items, text};
use crate::{names, object};

pub(super) fn validate(report: &mut Report, claim: &Value, old: &Value) {
    let (path, status) = (Path::Root.child("status"), &claim["status"]);
    match (status.get("allocation"), old["status"].get("allocation")) {
        (Some(new), Some(old)) => report.immutable(&path.child("allocation"), new, old),
        (Some(new), None) => allocation(report, &path.child("allocation"), new, &claim["spec"]),
        (None, _) if items(status, "reservedFor").is_empty() => {}
        (None, _) => report.forbidden(&path.child("reservedFor"), "requires `allocation`"),
    }
    report.max_items(&path, status, "reservedFor", 256);
    report.unique(&path, status, "reservedFor", Some("uid"));
    report.each(&path, status, "reservedFor", |report, path, consumer| {
        for field in ["resource", "name", "uid"] {
            report.name(&path.child(field), &consumer[field], |_| Vec::new());
        }
    });
    let is_new = |consumer| !items(&old["status"], "reservedFor").contains(consumer);
    if object::deletion_timestamp(claim).is_some()
        && items(status, "reservedFor").iter().any(is_new)
    {
        report.forbidden(
            &path.child("reservedFor"),
            "may not gain entries while the claim is being deleted",
        );
    }
    let allocated: BTreeSet<_> =
        items(&status["allocation"]["devices"], "results").iter().map(id).collect();
    let mut seen = BTreeSet::new();
    report.each(&path, status, "devices", |report, path, device| {
        if !allocated.contains(&id(device)) {
            report.invalid(path, id(device), "must be an allocated device in the claim");
        }
        if !seen.insert(id(device)) {
            report.duplicate(path, id(device));
        }
        device_status(report, path, device);
    });
}

fn id(device: &Value) -> [&str; 4] {
    ["driver", "pool", "device", "shareID"].map(|field| text(device, field))
}

fn device_reference(report: &mut Report, path: &Path<'_>, device: &Value) {
    driver(report, path, device);
    pool_name(report, path, device, "pool");
    report.syntax(&path.child("device"), &device["device"], names::dns_label);
    report.syntax_if_set(&path.child("shareID"), &device["shareID"], |uid| {
        let is_valid = uid.split('-').map(str::len).eq([8, 4, 4, 4, 12])
            && uid.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f' | b'-'));
        Vec::from_iter((!is_valid).then(|| "must be a lowercase UUID".to_owned()))
    });
}

fn allocation(report: &mut Report, path: &Path<'_>, allocation: &Value, spec: &Value) {
    if let Some(selector) = allocation.get("nodeSelector") {
        pod::validate_node_selector(report, &path.child("nodeSelector"), selector);
    }
    let (path, devices) = (path.child("devices"), &allocation["devices"]);
    report.max_items(&path, devices, "results", LIST_MAX);
    report.each(&path, devices, "results", |report, path, result| {
        request_reference(report, &path.child("request"), &result["request"], spec);
        device_reference(report, path, result);
        binding_conditions(report, path, result);
    });
    report.max_items(&path, devices, "config", 2 * LIST_MAX);
    report.each(&path, devices, "config", |report, path, config| {
        report.required_one_of(
            &path.child("source"),
            &config["source"],
            &["FromClaim", "FromClass"],
        );
        request_references(report, path, config, spec);
        configuration(report, path, config);
    });
}

fn device_status(report: &mut Report, path: &Path<'_>, device: &Value) {
    device_reference(report, path, device);
    report.max_items(path, device, "conditions", 8);
    report.standard_conditions(path, device);
    if !device["data"].is_null() {
        opaque_data(report, &path.child("data"), &device["data"]);
    }
    let (path, network) = (path.child("networkData"), &device["networkData"]);
    report.max_bytes(&path, network, "interfaceName", 256);
    report.max_bytes(&path, network, "hardwareAddress", 128);
    report.max_items(&path, network, "ips", 16);
    report.unique(&path, network, "ips", None);
    report.each(&path, network, "ips", |report, path, ip| {
        if ip.as_str().and_then(canonical_interface_address).is_none_or(|it| *ip != it) {
            report.invalid(
                path,
                ip.clone(),
                "must be a canonical address with a prefix length, such as 10.9.8.7/24",
            );
        }
    });
}

fn canonical_interface_address(text: &str) -> Option<String> {
    let (address, prefix) = text.split_once('/')?;
    let (address, prefix) =
        (address.parse::<IpAddr>().ok()?.to_canonical(), prefix.parse::<u8>().ok()?);
    (prefix <= if address.is_ipv4() { 32 } else { 128 }).then(|| format!("{address}/{prefix}"))
}
