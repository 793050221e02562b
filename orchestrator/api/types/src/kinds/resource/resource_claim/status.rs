//! Validation of a ResourceClaim's status: its allocation, its consumers and the drivers' reports.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::Value;

use super::{validate_request_reference, validate_request_references};
use crate::kinds::core::pod;
use crate::kinds::resource::device_class::{
    LIST_MAX, validate_configuration, validate_driver, validate_opaque_data,
};
use crate::kinds::resource::resource_slice::device::validate_binding_conditions;
use crate::kinds::resource::resource_slice::validate_pool_name;
use crate::validation::{Path, Report, items, text};
use crate::{names, object};

pub(super) fn validate(report: &mut Report, claim: &Value, old: &Value) {
    let path = Path::Root.child("status");
    let status = &claim["status"];
    match (status.get("allocation"), old["status"].get("allocation")) {
        (Some(new), Some(old)) => report.immutable(&path.child("allocation"), new, old),
        (Some(new), None) => {
            validate_allocation(report, &path.child("allocation"), new, &claim["spec"]);
        }
        (None, _) if items(status, "reservedFor").is_empty() => {}
        (None, _) => report.forbidden(&path.child("reservedFor"), "requires `allocation`"),
    }
    report.max_items(&path, status, "reservedFor", 256);
    report.unique(&path, status, "reservedFor", Some("uid"));
    report.check_each(&path, status, "reservedFor", |report, path, consumer| {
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
        items(&status["allocation"]["devices"], "results").iter().map(device_id).collect();
    let mut seen = BTreeSet::new();
    report.check_each(&path, status, "devices", |report, path, device| {
        if !allocated.contains(&device_id(device)) {
            report.invalid(path, device_id(device), "must be an allocated device in the claim");
        }
        if !seen.insert(device_id(device)) {
            report.duplicate(path, device_id(device));
        }
        validate_device_status(report, path, device);
    });
}

fn device_id(device: &Value) -> [&str; 4] {
    ["driver", "pool", "device", "shareID"].map(|field| text(device, field))
}

fn validate_device_reference(report: &mut Report, path: &Path<'_>, device: &Value) {
    validate_driver(report, path, device);
    validate_pool_name(report, path, device, "pool");
    report.syntax(&path.child("device"), &device["device"], names::dns_label);
    report.syntax_if_set(&path.child("shareID"), &device["shareID"], |uid| {
        let is_valid = uid.split('-').map(str::len).eq([8, 4, 4, 4, 12])
            && uid.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-'));
        Vec::from_iter((!is_valid).then(|| "must be a lowercase UUID".to_owned()))
    });
}

fn validate_allocation(report: &mut Report, path: &Path<'_>, allocation: &Value, spec: &Value) {
    if let Some(selector) = allocation.get("nodeSelector") {
        pod::validate_node_selector(report, &path.child("nodeSelector"), selector);
    }
    let path = path.child("devices");
    let devices = &allocation["devices"];
    report.max_items(&path, devices, "results", LIST_MAX);
    report.check_each(&path, devices, "results", |report, path, result| {
        validate_request_reference(report, &path.child("request"), &result["request"], spec);
        validate_device_reference(report, path, result);
        validate_binding_conditions(report, path, result);
    });
    report.max_items(&path, devices, "config", 2 * LIST_MAX);
    report.check_each(&path, devices, "config", |report, path, config| {
        report.required_one_of(
            &path.child("source"),
            &config["source"],
            &["FromClaim", "FromClass"],
        );
        validate_request_references(report, path, config, spec);
        validate_configuration(report, path, config);
    });
}

fn validate_device_status(report: &mut Report, path: &Path<'_>, device: &Value) {
    validate_device_reference(report, path, device);
    report.max_items(path, device, "conditions", 8);
    report.standard_conditions(path, device);
    if !device["data"].is_null() {
        validate_opaque_data(report, &path.child("data"), &device["data"]);
    }
    let path = path.child("networkData");
    let network = &device["networkData"];
    report.max_bytes(&path, network, "interfaceName", 256);
    report.max_bytes(&path, network, "hardwareAddress", 128);
    report.max_items(&path, network, "ips", 16);
    report.unique(&path, network, "ips", None);
    report.check_each(&path, network, "ips", |report, path, ip| {
        if ip
            .as_str()
            .and_then(canonical_interface_address)
            .is_none_or(|canonical| *ip != canonical)
        {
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
    let address = address.parse::<IpAddr>().ok()?.to_canonical();
    let prefix = prefix.parse::<u8>().ok()?;
    (prefix <= if address.is_ipv4() { 32 } else { 128 }).then(|| format!("{address}/{prefix}"))
}
