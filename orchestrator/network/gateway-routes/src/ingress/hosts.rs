//! The settings that one Ingress makes for all Ingresses of its namespace that have the same host.

use std::collections::BTreeMap;
use std::rc::Rc;

use podium_gateway::policy::ClientCertificate;
use podium_types::gateway::annotations::Effect;
use podium_types::object;
use serde_json::Value;

use super::annotations::reject;
use super::{Source, access};
use crate::builder::{TableBuilder, items, text};

/// By namespace and host.
pub(super) type Hosts<'a> = BTreeMap<(&'a str, &'a str), HostSettings<'a>>;

#[derive(Default)]
pub(super) struct HostSettings<'a> {
    /// The name of an Ingress whose access rule cannot be applied.
    pub(super) closed_by: Option<&'a str>,
    pub(super) uses_regex: bool,
    pub(super) has_tls: bool,
    pub(super) is_passthrough: bool,
    pub(super) client_certificate: Option<Rc<ClientCertificate>>,
    /// For each path, the oldest canary Ingress and its item.
    pub(super) canaries: BTreeMap<&'a str, (&'a Source<'a>, &'a Value)>,
}

pub(super) fn collect<'a>(builder: &mut TableBuilder<'_>, sources: &'a [Source<'a>]) -> Hosts<'a> {
    let mut hosts = Hosts::new();
    for source in sources {
        let (annotations, spec) = (&source.annotations, &source.object["spec"]);
        let certificate =
            access::read_client_certificate(builder, annotations).map(|rule| rule.map(Rc::new));
        // An Ingress over the quota has no rules, so its requests would reach those of other Ingresses.
        let is_unenforced =
            !source.is_served && (source.has(Effect::ClosesPaths) || source.has(Effect::Enforced));
        let closes_hosts = source.has(Effect::ClosesHosts) || is_unenforced || certificate.is_err();
        let certificate = source.report(certificate).flatten();
        for host in source.list_hosts() {
            let settings = hosts.entry((annotations.namespace, host)).or_default();
            let has_conflict = certificate.as_ref().is_some_and(|own| {
                settings.client_certificate.get_or_insert_with(|| Rc::clone(own)) != own
            });
            if has_conflict {
                source.report::<()>(Err(reject(
                    "auth-tls-secret",
                    format!("another Ingress has different settings for {host:?}"),
                )));
            }
            if closes_hosts || has_conflict {
                settings.closed_by = Some(object::name(source.object));
            }
            settings.uses_regex |= source.uses_regex;
            settings.has_tls |= !items(spec, "tls").is_empty();
            settings.is_passthrough |= annotations.is_on("ssl-passthrough");
        }
        if source.is_served && annotations.is_on("canary") {
            for rule in items(spec, "rules") {
                let settings =
                    hosts.entry((annotations.namespace, text(rule, "host"))).or_default();
                for item in items(&rule["http"], "paths") {
                    settings.canaries.entry(text(item, "path")).or_insert((source, item));
                }
            }
        }
    }
    hosts
}
