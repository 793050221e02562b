//! Admission plugin for Ingresses and Gateway API objects. Assigns the default IngressClass, like Kubernetes' DefaultIngressClass plugin,
//! and records on each object the time at which it first listed each hostname.

use futures::future::BoxFuture;
use podium_types::gateway::{WITH_HOSTS, note_hosts};
use podium_types::kind::resources;
use podium_types::kinds::networking::{ingress, ingress_class};
use podium_types::{ObjectKey, object};
use serde_json::Value;

use super::{AdmissionRequest, MutatingPlugin, Operation};
use crate::status::Status;

#[derive(Debug)]
pub struct IngressAdmission;

impl MutatingPlugin for IngressAdmission {
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let writes = matches!(review.operation, Operation::Create | Operation::Update);
            let writes = writes && review.subresource.is_empty();
            if writes && WITH_HOSTS.contains(review.resource.stored_as()) {
                note_hosts(object, review.old, review.now.wall);
            }
            if review.creates(&resources::INGRESSES) && ingress::class_of(object).is_none() {
                let prefix = ObjectKey::prefix(&resources::INGRESS_CLASSES, None);
                let classes = review.state.range(&prefix);
                let classes: Vec<Value> =
                    classes.filter_map(|it| serde_json::from_slice(&it.value).ok()).collect();
                if let Some(class) = ingress_class::default_among(&classes) {
                    object["spec"]["ingressClassName"] = object::name(class).into();
                }
            }
            Ok(())
        })
    }
}
