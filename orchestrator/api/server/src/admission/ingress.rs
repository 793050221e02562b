//! Admission plugin for Ingresses and Gateway API objects. Assigns the default IngressClass, like Kubernetes'
//! DefaultIngressClass plugin, records on each object the time at which it first listed each hostname, and warns about
//! what the gateway will refuse or ignore. Also checks the classes, and the ConfigMaps that configure the gateway and DNS.

use futures::future::BoxFuture;
use podium_gateway_routes::{Cluster as _, Write};
use podium_types::custom_dns::{self, CustomDns};
use podium_types::gateway::address::has_private_word;
use podium_types::gateway::class::SERVICE_TYPE;
use podium_types::gateway::{
    CONTROLLER, GATEWAY_CLASSES, GATEWAYS, SETTINGS, WITH_HOSTS, address, annotations, note_hosts,
    to_class_key,
};
use podium_types::kind::resources;
use podium_types::kinds::networking::{ingress, ingress_class};
use podium_types::version_gate::{Requirement, Version};
use podium_types::{GroupResource, ObjectKey, namespace, object};
use serde_json::Value;

use super::version_gate::VersionGate;
use super::{AdmissionRequest, MutatingPlugin, Operation};
use crate::gateway_view::GatewayView;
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
                let classes = GatewayView(review.state).list(&resources::INGRESS_CLASSES, None);
                if let Some(class) = ingress_class::find_default(&classes) {
                    object["spec"]["ingressClassName"] = object::name(class).into();
                }
            }
            if writes && Write::is_checked(review.resource.storage_resource()) {
                warn(&review, object);
            }
            if writes && [GATEWAYS, GATEWAY_CLASSES].contains(review.resource.storage_resource()) {
                check_address_request(&review, object)?;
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

/// Warns about what the built-in gateway will refuse, close or ignore.
fn warn(review: &AdmissionRequest<'_>, object: &Value) {
    let mut object = object.clone();
    let created = review.old.and_then(object::creation_timestamp).unwrap_or(review.now.wall);
    object::set_metadata(&mut object, "creationTimestamp", Some(created.to_string().into()));
    let search = |resource: &GroupResource, text: &str| -> Vec<Value> {
        let finder = memchr::memmem::Finder::new(text);
        let prefix = ObjectKey::prefix(resource, None);
        let records =
            review.state.range(&prefix).filter(|record| finder.find(&record.value).is_some());
        records.map(|record| parse(record)).collect()
    };
    let write =
        Write { resource: review.resource.storage_resource(), object: &object, old: review.old };
    for warning in write.list_warnings(&GatewayView(review.state), &search) {
        review.warnings.add(warning);
    }
}

/// Validates a GatewayClass, and rejects a new request for an address while a machine would ignore it.
fn check_address_request(review: &AdmissionRequest<'_>, object: &Value) -> Result<(), Status> {
    let is_class = *review.resource.storage_resource() == GATEWAY_CLASSES;
    let has_request = |object: &Value| {
        if is_class {
            return object["spec"]["controllerName"] == CONTROLLER
                && address::is_restricted_by_class(object);
        }
        let class = GatewayView(review.state).get(&to_class_key(object)).unwrap_or_default();
        class["spec"]["controllerName"] == CONTROLLER && address::is_requested_by_gateway(object)
    };
    if is_class
        && object["spec"]["controllerName"] == CONTROLLER
        && !has_old_annotations(review, object)
    {
        podium_gateway_routes::validate_gateway_class(object)
            .map_err(|error| Status::bad_request(error.to_string()))?;
    }
    if !has_request(object) || review.old.is_some_and(has_request) {
        return Ok(());
    }
    let requirement = Requirement {
        subject: "a Gateway's own address".to_owned(),
        since: Version::PROTECTED_ROUTES,
    };
    match VersionGate::default().describe_unmet(review.state, &[requirement]) {
        Some(message) => Err(super::version_gate::rejection(
            &review.resource.names,
            object::name(object),
            &message,
        )),
        None => Ok(()),
    }
}

fn has_old_annotations(review: &AdmissionRequest<'_>, object: &Value) -> bool {
    review.old.is_some_and(|old| object::annotations(old).eq(object::annotations(object)))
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
    if has_old_annotations(review, class) || class["spec"]["controller"] != CONTROLLER {
        return Ok(());
    }
    // The source ranges are a setting of the class itself, not a default for its Ingresses.
    let mut defaults = class.clone();
    object::set_annotation(&mut defaults, podium_types::gateway::class::SOURCE_RANGES, None);
    for warning in annotations::list_warnings(&defaults) {
        review.warnings.add(format!("for each Ingress of this class, {warning}"));
    }
    if has_private_word(object::name(class))
        && !podium_types::gateway::class::has_own_address(class)
    {
        review.warnings.add(format!(
            "the class is served on all node addresses, together with the other classes there; to keep it apart, \
             annotate it with {SERVICE_TYPE}=LoadBalancer"
        ));
    }
    podium_gateway_routes::validate_class(class)
        .map_err(|error| Status::bad_request(error.to_string()))
}
