//! Client certificates for the HTTPS listeners of a Gateway with `spec.tls.frontend`.

use podium_gateway::policy::{ClientCertificate, Requirement};
use podium_gateway::table::{Action, Rule};
use podium_types::gateway::{CA_KEY, ca_config_map};
use podium_types::object;
use serde_json::Value;

use crate::builder::{RouteProblem, TableBuilder};
use crate::gateway::Gateway;
use crate::gateway::spec::ClientValidation;
use crate::quota;
use crate::virtual_hosts::Owner;

const INTERMEDIATES_MAX: usize = 6;

/// Enforces `spec.tls.frontend`: each HTTPS listener that must validate client certificates gets its own copies of its
/// rules, with that check. If the CA is invalid or the quota is exceeded, the copies have no backend, so requests fail.
pub(crate) fn apply(builder: &mut TableBuilder<'_>, gateways: &mut [Gateway]) {
    let mut entries = std::mem::take(&mut builder.entries);
    for Gateway { object, spec, listeners, .. } in gateways {
        let namespace = object::namespace(object);
        let frontend = &spec.tls.frontend;
        let owner = Owner::from_gateway(object);
        for (spec, listener) in spec.listeners.iter().zip(listeners) {
            let Some(validation) = frontend.find_validation(spec.port) else { continue };
            if spec.protocol != "HTTPS" {
                continue;
            }
            let mut check = read_validation(builder, namespace, validation);
            let attached = entries.iter_mut().filter(|entry| {
                entry.owner == owner
                    && Some(entry.port) == listener.node_port
                    && entry.listener.as_ref() == Some(&listener.host)
            });
            for entry in attached {
                check = check.and_then(|check| {
                    builder
                        .table_quota
                        .take(namespace, quota::HOST + check.trust.len() / quota::CERTIFICATE_BYTES)
                        .map(|()| check)
                });
                entry.rank.rule = copy_rule(builder, entry.rank.rule, check.as_ref().ok());
                // Win every tie with an equally specific rule that has no check.
                entry.rank.specificity.0.is_restricted = true;
                entry.rank.specificity.0.path_text.fill(u8::MAX);
            }
            listener.unresolved = check.err().or(listener.unresolved.take());
        }
    }
    builder.entries = entries;
}

/// Copies a rule with a client certificate check added, and returns the copy's index. Without `check`, the copy has no
/// backend and fails all requests.
fn copy_rule(
    builder: &mut TableBuilder<'_>,
    rule: usize,
    check: Option<&ClientCertificate>,
) -> usize {
    let Rule { conditions, action } = builder.table.rules[rule].clone();
    let original = &builder.table.actions[action];
    let mut action = Action { route: original.route.clone(), ..Action::default() };
    if let Some(check) = check {
        action = original.clone();
        action.policy.get_or_insert_default().client_certificate = Some(check.clone());
    }
    let action = builder.add_action(action);
    builder.add_rule(conditions, action)
}

fn read_validation(
    builder: &TableBuilder<'_>,
    namespace: &str,
    validation: &ClientValidation,
) -> Result<ClientCertificate, RouteProblem> {
    let references = validation.ca_certificate_refs.iter();
    let trust: Option<String> =
        references.map(|reference| read_ca_bundle(builder, namespace, reference)).collect();
    let requirement = if validation.mode == "AllowInsecureFallback" {
        Requirement::None
    } else {
        Requirement::Valid
    };
    let check = trust.map(|trust| ClientCertificate {
        trust,
        requirement,
        intermediates_max: INTERMEDIATES_MAX,
        ..ClientCertificate::default()
    });
    let message = "spec.tls.frontend: caCertificateRefs must name ConfigMaps in this namespace that have a certificate in ca.crt";
    check
        .filter(ClientCertificate::is_valid)
        .ok_or_else(|| RouteProblem::new("InvalidCACertificateRef", message))
}

fn read_ca_bundle(
    builder: &TableBuilder<'_>,
    namespace: &str,
    reference: &Value,
) -> Option<String> {
    let config_map = builder.cluster.get(&ca_config_map(reference, namespace)?)?;
    let pem = object::str_at(&config_map, &["data", CA_KEY])?;
    Some(format!("{pem}\n"))
}
