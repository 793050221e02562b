//! Admission plugin for Ingresses and Gateway API objects. Assigns the default IngressClass, like Kubernetes'
//! DefaultIngressClass plugin, records on each object the time at which it first listed each hostname, and warns about
//! unsupported annotations and host conflicts. Also checks the ConfigMaps that configure the gateway and DNS.

use futures::future::BoxFuture;
use podium_types::custom_dns::{self, CustomDns};
use podium_types::gateway::{
    GATEWAYS, GatewayScope, REFERENCE_GRANTS, SETTINGS, WITH_HOSTS, annotations, note_hosts,
};
use podium_types::kind::resources;
use podium_types::kinds::networking::{ingress, ingress_class};
use podium_types::{GroupResource, ObjectKey, namespace, object};
use serde_json::Value;

use super::{AdmissionRequest, MutatingPlugin, Operation};
use crate::status::Status;
use crate::stored::parse;

#[derive(Debug)]
pub struct IngressAdmission;

impl MutatingPlugin for IngressAdmission {
    /// Records hostnames and assigns the default IngressClass, then checks Ingresses, IngressClasses and system
    /// ConfigMaps.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let writes = matches!(review.operation, Operation::Create | Operation::Update)
                && review.subresource.is_empty();
            // Record when the object first listed each hostname, which decides conflicts between objects.
            if writes && WITH_HOSTS.contains(review.resource.storage_resource()) {
                note_hosts(object, review.old, review.now.wall);
            }
            if review.creates(&resources::INGRESSES) && ingress::class_of(object).is_none() {
                let classes = read_all(&review, &resources::INGRESS_CLASSES);
                if let Some(class) = ingress_class::find_default(&classes) {
                    object["spec"]["ingressClassName"] = object::name(class).into();
                }
            }
            if writes && *review.resource.storage_resource() == resources::INGRESSES {
                warn(&review, object);
            }
            if writes && *review.resource.storage_resource() == resources::INGRESS_CLASSES {
                check_class(&review, object)?;
            }
            if writes
                && *review.resource.storage_resource() == resources::CONFIG_MAPS
                && object::namespace(object) == namespace::SYSTEM
            {
                check_settings(&review, object)?;
            }
            Ok(())
        })
    }
}

fn read_all(review: &AdmissionRequest<'_>, resource: &GroupResource) -> Vec<Value> {
    let prefix = ObjectKey::prefix(resource, None);
    review
        .state
        .range(&prefix)
        .filter_map(|record| serde_json::from_slice(&record.value).ok())
        .collect()
}

/// Warns about unsupported annotations and host conflicts of an Ingress that the built-in gateway serves.
fn warn(review: &AdmissionRequest<'_>, ingress: &Value) {
    let scope = GatewayScope::read(|resource| {
        if *resource == REFERENCE_GRANTS { Vec::new() } else { read_all(review, resource) }
    });
    if !scope.serves(&resources::INGRESSES, ingress) {
        return;
    }
    let mut ingress = scope.add_defaults(ingress).into_owned();
    let created = review.old.and_then(object::creation_timestamp).unwrap_or(review.now.wall);
    object::set_metadata(&mut ingress, "creationTimestamp", Some(created.to_string().into()));
    let conflicts = podium_gateway_routes::list_host_conflicts(&ingress, |host| {
        find_objects_with_host(review, &scope, host)
    });
    for warning in annotations::list_warnings(&ingress).chain(conflicts) {
        review.warnings.add(warning);
    }
}

/// Returns the served Ingresses and Gateways whose JSON contains the hostname.
fn find_objects_with_host(
    review: &AdmissionRequest<'_>,
    scope: &GatewayScope,
    host: &str,
) -> Vec<Value> {
    let finder = memchr::memmem::Finder::new(host);
    let mut objects = Vec::new();
    for resource in [resources::INGRESSES, GATEWAYS] {
        let prefix = ObjectKey::prefix(&resource, None);
        let records =
            review.state.range(&prefix).filter(|record| finder.find(&record.value).is_some());
        let candidates = records.map(|record| parse(record));
        objects.extend(candidates.filter(|object| scope.serves(&resource, object)));
    }
    objects
}

/// Validates the gateway's ConfigMap, and warns about problems in the one that configures DNS.
fn check_settings(review: &AdmissionRequest<'_>, config_map: &Value) -> Result<(), Status> {
    match object::name(config_map) {
        SETTINGS => {
            drop(
                podium_gateway_routes::Settings::parse(config_map)
                    .map_err(|error| Status::bad_request(error.to_string()))?,
            );
        }
        custom_dns::CONFIG_MAP => CustomDns::parse(config_map)
            .warnings
            .into_iter()
            .for_each(|warning| review.warnings.add(warning)),
        _ => {}
    }
    Ok(())
}

/// Validates the annotations of an IngressClass of the built-in gateway, which are defaults for its Ingresses.
fn check_class(review: &AdmissionRequest<'_>, class: &Value) -> Result<(), Status> {
    let is_unchanged =
        review.old.is_some_and(|old| object::annotations(old).eq(object::annotations(class)));
    if is_unchanged || class["spec"]["controller"] != podium_types::gateway::CONTROLLER {
        return Ok(());
    }
    // The source ranges are a setting of the class itself, not a default for its Ingresses.
    let mut defaults = class.clone();
    object::set_annotation(&mut defaults, podium_types::gateway::class::SOURCE_RANGES, None);
    for warning in annotations::list_warnings(&defaults) {
        review.warnings.add(format!("for each Ingress of this class, {warning}"));
    }
    podium_gateway_routes::validate_class(class)
        .map_err(|error| Status::bad_request(error.to_string()))
}
