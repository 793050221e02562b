//! Node registration: claims a unique machine name and obtains a pod CIDR.
//!
//! A name belongs to the first machine that creates a Machine object with that name; the object holds the machine's
//! identity key. The API server allocates the pod CIDR when the Node is created, and releases it when the Node is
//! deleted. A machine that is already registered needs no API call, so its pod network can start while the control
//! plane has no quorum.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_store::View;
use podium_types::kind::resources;
use podium_types::{ObjectKey, Step, VoterEligibility, object};
use serde_json::{Value, json};

use super::{ApiError, SharedClient};
use crate::status::Status;

/// Registration parameters of a machine.
#[derive(Clone, Debug)]
pub struct JoinRequest {
    /// The machine's name.
    pub name: String,
    /// The public identity key (SubjectPublicKeyInfo, DER).
    pub key: Vec<u8>,
    /// Whether the machine is a voter.
    pub voter: bool,
    /// Whether the machine is initially eligible to become a voter: it is an initial member, or its join credential
    /// allows voting. After registration, administrators control eligibility.
    pub may_vote: bool,
    /// Whether a cloud-controller-manager initializes the Node.
    pub in_cloud: bool,
}

/// A registration error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinRequestError {
    /// Another machine has the same name.
    #[error("the name {name} belongs to another machine of this cluster; rename one of them")]
    Taken { name: String },
    /// An administrator marked the machine as stolen or compromised.
    #[error("the machine {name} was expelled from this cluster")]
    Expelled { name: String },
    /// The API allocated no pod CIDR.
    #[error("Node {0} has not been allocated a pod CIDR")]
    NoAddresses(String),
    /// An API error.
    #[error(transparent)]
    Refused(#[from] ApiError),
}

impl JoinRequest {
    /// Returns the initial Node spec. A cloud Node is tainted until the cloud provider identifies its instance.
    #[must_use]
    pub fn node_spec(name: &str, in_cloud: bool) -> Value {
        let key = "node.cloudprovider.kubernetes.io/uninitialized";
        match in_cloud {
            true => json!({"taints": [{"key": key, "value": "true", "effect": "NoSchedule"}]}),
            false => json!({"providerID": format!("podium://{name}")}),
        }
    }

    /// Returns the machine's pod CIDR if the local copy of the store shows that the machine is already registered.
    #[must_use]
    pub fn settled(&self, view: &View) -> Option<String> {
        let read = |key: &ObjectKey| -> Option<Value> {
            serde_json::from_slice(&view.get(&key.storage_key())?.value).ok()
        };
        let machine = read(&self.object_key(resources::MACHINES))?;
        if identity(&machine) != Some(self.identity().as_str()) {
            return None;
        }
        range(&read(&self.object_key(resources::NODES))?)
    }

    /// Makes one attempt to claim the name and obtain a pod CIDR. Needs no join token, because the machine is already a
    /// store member.
    pub async fn attempt(&self, client: &SharedClient) -> Result<String, JoinRequestError> {
        let key = self.object_key(resources::MACHINES);
        let mut machine = match client.get(&key).await? {
            Some(machine) => machine,
            None => {
                let mut object = json!({
                    "apiVersion": "podium.dev/v1", "kind": "Machine", "metadata": {"name": self.name},
                    "spec": {"identityKey": self.identity()},
                });
                if self.may_vote {
                    object["spec"]["voting"] = json!(VoterEligibility::Allowed);
                }
                self.create(client, &key, object).await?
            }
        };
        if identity(&machine).is_some() {
            return self.ensure_node(client, machine).await;
        }
        // The Machine has no identity key yet, so claim it with this machine's.
        self.take_over(&mut machine);
        client.call(update(&key, machine)).await?;
        self.complete(client).await
    }

    /// Makes one attempt to obtain the pod CIDR of an admitted machine, whose Machine already exists.
    pub async fn complete(&self, client: &SharedClient) -> Result<String, JoinRequestError> {
        let key = self.object_key(resources::MACHINES);
        let gone = || ApiError::from(Status::not_found(&key.resource, &key.name));
        let machine = client.get(&key).await?.ok_or_else(gone)?;
        self.ensure_node(client, machine).await
    }

    /// Checks that the Machine is this machine's, creates its Node if needed, and records and returns the Node's pod
    /// CIDR.
    async fn ensure_node(
        &self,
        client: &SharedClient,
        mut machine: Value,
    ) -> Result<String, JoinRequestError> {
        if identity(&machine) != Some(self.identity().as_str()) {
            return Err(JoinRequestError::Taken { name: self.name.clone() });
        }
        if machine.pointer("/spec/voting") == Some(&json!(VoterEligibility::Expelled)) {
            return Err(JoinRequestError::Expelled { name: self.name.clone() });
        }
        let key = self.object_key(resources::NODES);
        let node = match client.get(&key).await? {
            Some(node) => node,
            None => self.create_node(client, &machine).await?,
        };
        let range = range(&node).ok_or_else(|| JoinRequestError::NoAddresses(self.name.clone()))?;
        let ranges = json!([range]);
        if machine.pointer("/spec/podCIDRs") != Some(&ranges) {
            set_spec(&mut machine, "podCIDRs", ranges);
            client.call(update(&self.object_key(resources::MACHINES), machine)).await?;
        }
        Ok(range)
    }

    /// Creates the Node. A machine whose Node was deleted keeps its pod CIDR, if that is still free.
    async fn create_node(
        &self,
        client: &SharedClient,
        machine: &Value,
    ) -> Result<Value, JoinRequestError> {
        let key = self.object_key(resources::NODES);
        if let Some(range) = machine.pointer("/spec/podCIDRs/0") {
            let mut node = self.node();
            set_spec(&mut node, "podCIDR", range.clone());
            set_spec(&mut node, "podCIDRs", json!([range]));
            match self.create(client, &key, node).await {
                Err(JoinRequestError::Refused(refusal)) if refusal.is("Invalid") => {}
                created => return created,
            }
        }
        self.create(client, &key, self.node()).await
    }

    /// Takes over a Machine object that has no key yet, overriding any unauthenticated join request for the name.
    fn take_over(&self, machine: &mut Value) {
        set_spec(machine, "identityKey", self.identity().into());
        let newcomer = machine.pointer("/spec/newcomer");
        if newcomer.is_some_and(|newcomer| newcomer["approved"] != true) {
            object::child_mut(object::ensure_map(machine), "spec").remove("newcomer");
            if self.may_vote && machine.pointer("/spec/voting").is_none() {
                set_spec(machine, "voting", json!(VoterEligibility::Allowed));
            }
        }
    }

    /// Creates an object if it is missing and returns the stored one.
    async fn create(
        &self,
        client: &SharedClient,
        key: &ObjectKey,
        object: Value,
    ) -> Result<Value, JoinRequestError> {
        match client.call(Step::Create { resource: key.resource.clone(), object }).await {
            Err(refusal) if !refusal.is("AlreadyExists") => return Err(refusal.into()),
            _ => {}
        }
        Ok(client.get(key).await?.unwrap_or_default())
    }

    fn node(&self) -> Value {
        let mut labels = json!({
            "kubernetes.io/hostname": self.name,
            "kubernetes.io/os": "linux",
            // The node corrects this before it becomes Ready. A 0.1.0 node does not set the label, so it cannot be left
            // out.
            "kubernetes.io/arch": podium_types::HOST_ARCHITECTURE,
        });
        if self.voter {
            labels["node-role.kubernetes.io/control-plane"] = json!("");
        }
        json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": {"name": self.name, "labels": labels},
            "spec": Self::node_spec(&self.name, self.in_cloud),
        })
    }

    fn identity(&self) -> String {
        STANDARD.encode(&self.key)
    }

    fn object_key(&self, resource: podium_types::GroupResource) -> ObjectKey {
        ObjectKey::new(resource, "", self.name.clone())
    }
}

fn identity(machine: &Value) -> Option<&str> {
    machine.pointer("/spec/identityKey").and_then(Value::as_str)
}

fn range(node: &Value) -> Option<String> {
    node.pointer("/spec/podCIDR").and_then(Value::as_str).map(str::to_owned)
}

fn set_spec(machine: &mut Value, field: &str, value: Value) {
    object::child_mut(object::ensure_map(machine), "spec").insert(field.to_owned(), value);
}

fn update(key: &ObjectKey, object: Value) -> Step {
    Step::Update { key: key.clone(), subresource: None, object }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unauthenticated_join_request_does_not_remove_voter_eligibility() {
        let enrolment = JoinRequest {
            name: "n4".into(),
            key: vec![9],
            voter: false,
            may_vote: true,
            in_cloud: false,
        };
        let taken = |approved: bool| {
            let mut machine = json!({"spec": {"newcomer": {"approved": approved}}});
            enrolment.take_over(&mut machine);
            machine["spec"].take()
        };
        assert_eq!(taken(false), json!({"identityKey": "CQ==", "voting": "Allowed"}));
        assert_eq!(taken(true), json!({"identityKey": "CQ==", "newcomer": {"approved": true}}));
    }
}
