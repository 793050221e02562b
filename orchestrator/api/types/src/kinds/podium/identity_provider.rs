//! IdentityProvider (`podium.dev/v1`, cluster-scoped): an OpenID Connect (OIDC) provider whose ID tokens the API server
//! accepts.
//!
//! The spec corresponds to one `jwt` entry in Kubernetes' AuthenticationConfiguration. Kubernetes reads that from a
//! file on each server, whereas this object applies to all API servers at once.
//!
//! Token verification is in `podium_api::authentication::oidc`.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::Value;

use crate::GroupResource;
use crate::kinds::certificates::pem;
use crate::object::at;
use crate::resource::{ResourceDefinition, Rules, Scope, SystemWrites};
use crate::table::{AGE, Column, NAME, NONE, age_cell, name, string, text as text_cell};
use crate::validation::{Path, Report, items, text};

/// The API resource `identityproviders.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "identityproviders");

/// User and group name prefixes reserved for the cluster.
const RESERVED_PREFIXES: [&str; 2] = ["system:", "podium:"];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        has_generation: true,
        system_writes: Some(SystemWrites::Exempt),
        ..ResourceDefinition::new(RESOURCE, "IdentityProvider", IdentityProvider)
    }
}

/// Whether a user or group name is reserved, so that no provider may assert it.
#[must_use]
pub fn is_reserved(name: &str) -> bool {
    RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

struct IdentityProvider;

impl Rules for IdentityProvider {
    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        check_issuer(report, &path.child("issuer"), &spec["issuer"]);
        check_mappings(report, &path.child("claimMappings"), &spec["claimMappings"]);
        let rules = path.child("claimValidationRules");
        let mut seen = BTreeSet::new();
        for (index, rule) in items(spec, "claimValidationRules").iter().enumerate() {
            let path = rules.index(index);
            if reject_unsupported(report, &path, rule, &["expression", "message"]) {
                continue;
            }
            match text(rule, "claim") {
                "" => report.required(&path.child("claim"), ""),
                claim if !seen.insert(claim) => report.duplicate(&path.child("claim"), claim),
                _ => {}
            }
        }
        reject_unsupported(report, &path, spec, &["userValidationRules"]);
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, string("Issuer", "Issuer of the tokens."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let issuer = text_cell(object, &["spec", "issuer", "url"], NONE);
        vec![name(object), issuer, age_cell(object, now)]
    }
}

/// Reports each of `fields` that is set as unsupported, and returns whether any was set.
fn reject_unsupported(
    report: &mut Report,
    path: &Path<'_>,
    object: &Value,
    fields: &[&str],
) -> bool {
    let before = report.count();
    for field in fields {
        if !text(object, field).is_empty() || !items(object, field).is_empty() {
            report.reject_unimplemented(&path.child(field));
        }
    }
    report.count() > before
}

fn check_issuer(report: &mut Report, path: &Path<'_>, issuer: &Value) {
    check_url(report, &path.child("url"), text(issuer, "url"));
    let discovery = text(issuer, "discoveryURL");
    if !discovery.is_empty() {
        check_url(report, &path.child("discoveryURL"), discovery);
    }
    let ca_bundle = text(issuer, "certificateAuthority");
    if !ca_bundle.is_empty() {
        check_ca_bundle(report, &path.child("certificateAuthority"), ca_bundle);
    }
    let audiences_path = path.child("audiences");
    let audiences = items(issuer, "audiences");
    if audiences.is_empty() {
        report.required(&audiences_path, "at least one audience is required; otherwise tokens for any other application would be accepted");
    }
    for (index, _) in audiences.iter().enumerate().filter(|(_, audience)| *audience == "") {
        report.required(&audiences_path.index(index), "");
    }
    let policy = path.child("audienceMatchPolicy");
    match text(issuer, "audienceMatchPolicy") {
        "" if audiences.len() > 1 => {
            report.required(&policy, "must be MatchAny when there are several audiences");
        }
        "" => {}
        _ => report.one_of(&policy, &issuer["audienceMatchPolicy"], &["MatchAny"]),
    }
    reject_unsupported(report, path, issuer, &["egressSelectorType"]);
}

fn check_mappings(report: &mut Report, path: &Path<'_>, mappings: &Value) {
    for field in ["username", "groups", "uid"] {
        let path = path.child(field);
        let mapping = &mappings[field];
        if reject_unsupported(report, &path, mapping, &["expression"]) {
            continue;
        }
        let has_claim = !text(mapping, "claim").is_empty();
        let prefix = text(mapping, "prefix");
        if !has_claim && (field == "username" || !prefix.is_empty()) {
            report.required(&path.child("claim"), "");
        } else if has_claim && field != "uid" && mapping["prefix"].is_null() {
            report.required(
                &path.child("prefix"),
                "must be set when claim is set; use an empty string for no prefix",
            );
        } else if is_reserved(prefix) {
            report.invalid(
                &path.child("prefix"),
                prefix,
                "the prefixes system: and podium: are reserved for the cluster",
            );
        }
    }
    reject_unsupported(report, path, mappings, &["extra"]);
}

/// Requires an HTTPS URL without user information, query or fragment.
pub(super) fn check_url(report: &mut Report, path: &Path<'_>, url: &str) {
    let rest = url.strip_prefix("https://").unwrap_or_default();
    let host = rest.split('/').next().unwrap_or_default();
    let is_forbidden = |character: char| !character.is_ascii_graphic() || "?#".contains(character);
    if url.is_empty() {
        report.required(path, "");
    } else if host.is_empty() {
        report.invalid(path, url, "must begin with https:// and a host");
    } else if host.contains('@') || url.contains(is_forbidden) {
        report.invalid(path, url, "may not have a user, a query, a fragment or spaces");
    }
}

/// Validates a PEM CA bundle.
pub(super) fn check_ca_bundle(report: &mut Report, path: &Path<'_>, text: &str) {
    match pem::read(text) {
        Ok(certificates) if certificates.is_empty() => {
            report.invalid(path, pem::OMITTED, "must contain at least one PEM certificate");
        }
        Ok(_) => {}
        Err(error) => report.invalid(path, pem::OMITTED, &error.to_string()),
    }
}

#[cfg(test)]
pub(super) mod tests;
