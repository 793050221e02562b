//! Authorization of the parts of a ResourceClaim's status: the scheduler's, and each driver's.

use std::collections::BTreeSet;

use podium_types::kinds::resources;
use podium_types::object::list_at;
use podium_types::validation::{Cause, CauseReason};
use serde_json::{Value, json};

use super::{Pipeline, Target};
use crate::authentication::User;
use crate::authorization::{Attributes, Decision, Subject};
use crate::status::Status;

const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

impl Pipeline {
    /// Requires `resourceclaims/binding` to change an allocation, and `resourceclaims/driver` to change the status of a
    /// device.
    pub(super) async fn authorize_claim_status(
        &self,
        user: &User,
        verb: &str,
        target: &Target<'_>,
        (old, new): (&Value, &Value),
    ) -> Result<(), Status> {
        let resource = &target.resource;
        if *resource.storage_resource() != resources::RESOURCE_CLAIMS
            || target.subresource.is_none()
        {
            return Ok(());
        }
        let old = &old["status"];
        let new = &new["status"];
        let reject = |field: &str, detail: String| {
            let cause = Cause {
                reason: CauseReason::Forbidden,
                field: field.to_owned(),
                message: format!("Forbidden: changing {detail}"),
            };
            Err(Status::invalid(&resource.kind, target.name, &[cause]))
        };
        if old["allocation"] != new["allocation"]
            || list_at(old, &["reservedFor"]) != list_at(new, &["reservedFor"])
        {
            let subject =
                Subject::Object { resource, subresource: "binding", namespace: "", name: "" };
            if !self.is_allowed(user, verb, subject).await? {
                return reject(
                    "status.allocation",
                    format!(
                        r#"status.allocation or status.reservedFor requires resource="resourceclaims/binding", verb="{verb}" permission"#
                    ),
                );
            }
        }
        if new["allocation"].is_null() {
            return Ok(());
        }
        // A driver needs one of these verbs. `associated-node` suffices for a ServiceAccount on the allocated node.
        let mut verbs = vec![format!("arbitrary-node:{verb}")];
        if runs_on_allocated_node(user, &new["allocation"]) {
            verbs.insert(0, format!("associated-node:{verb}"));
        }
        'drivers: for name in find_changed_drivers(old, new) {
            for verb in &verbs {
                let subject = Subject::Object {
                    resource,
                    subresource: "driver",
                    namespace: target.namespace,
                    name,
                };
                if self.is_allowed(user, verb, subject).await? {
                    continue 'drivers;
                }
            }
            let verbs = verbs.join(" ");
            return reject(
                "status.devices",
                format!(
                    "status.devices requires resource=\"resourceclaims/driver\", verb=\"[{verbs}]\" permission: \
                     {name:?} is forbidden: User {:?} cannot arbitrary-node:{verb} resource \"resourceclaims/driver\"",
                    user.name
                ),
            );
        }
        Ok(())
    }

    async fn is_allowed(
        &self,
        user: &User,
        verb: &str,
        subject: Subject<'_>,
    ) -> Result<bool, Status> {
        let decision = self.decide(Attributes { user, verb, subject, fields: "" }).await?;
        Ok(matches!(decision, Decision::Allow))
    }
}

fn runs_on_allocated_node(user: &User, allocation: &Value) -> bool {
    let Some([node]) = user.extra.get(NODE_NAME).map(Vec::as_slice) else { return false };
    let terms =
        json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}]);
    user.name.starts_with(crate::authentication::SERVICE_ACCOUNT_PREFIX)
        && allocation["nodeSelector"]["nodeSelectorTerms"] == terms
}

fn find_changed_drivers<'a>(old: &'a Value, new: &'a Value) -> BTreeSet<&'a str> {
    let [old, new] = [old, new].map(|status| list_at(status, &["devices"]));
    let removed = old.iter().filter(|device| !new.contains(device));
    let added = new.iter().filter(|device| !old.contains(device));
    removed.chain(added).map(|device| device["driver"].as_str().unwrap_or_default()).collect()
}
